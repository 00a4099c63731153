//! Peer URLs with host names.

use std::process::Command;

use testkit::Cluster;

#[test]
#[ignore = "make test-faults: needs root for a private /etc/hosts"]
fn members_reconnect_while_their_lookups_hang() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    cluster.advertise("127.0.0.1", "member.test");
    let directory = cluster.directory().to_owned();
    for i in 0..3 {
        cluster.member_mut(i).use_private_hosts(&directory, "member.test");
    }
    cluster.start_all();

    // Opening a FIFO blocks, so each lookup of the C library hangs.
    let fifo = directory.join("fifo");
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    for i in 0..2 {
        let script = r#"mount --bind "$0" /etc/hosts && test -p /etc/hosts"#;
        let mut mount = Command::new("nsenter");
        mount.args([&format!("--target={}", cluster.pid(i)), "--mount", "sh", "-c", script]);
        assert!(mount.arg(&fifo).status().unwrap().success());
    }

    cluster.kill(2);
    cluster.restart_ready(2);
    cluster.rpc(2).put(b"key", b"value").unwrap();
}
