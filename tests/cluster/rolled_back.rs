//! A member whose disk is rolled back to an old copy loses no acknowledged write, and recovers without an operator.

use std::{fs, time::Duration};

use testkit::{Cluster, Kind, files, text::assert_contains, wait::Wait};

const WITHIN: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(WITHIN);

fn put(cluster: &Cluster, i: usize, value: &str) {
    let rpc = cluster.rpc(i);
    WAIT.until("a put", || rpc.put(b"k", value.as_bytes()).is_ok());
}

fn metric(cluster: &Cluster, i: usize, name: &str) -> Option<f64> {
    files::metric(&cluster.http(i, "/metrics").ok()?.1, name)
}

/// Returns the log index that `witness` has stored for member `id`.
fn stored_index(cluster: &Cluster, witness: usize, id: u64) -> Option<u64> {
    let text = fs::read_to_string(cluster.member(witness).data_dir.join("WATERMARKS")).ok()?;
    let line = text.lines().find(|line| line.starts_with(&format!("{id:x}: ")))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
fn rolled_back_member_does_not_form_a_quorum_with_a_member_that_lacks_a_write() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let (victim, witness, holder) = (0, 1, 2);
    put(&cluster, victim, "1");
    let id = cluster.member_id(victim);
    cluster.stop(victim, WITHIN);
    let (directory, copy) = (
        cluster.member(victim).data_dir.clone(),
        cluster.directory().join("copy"),
    );
    files::copy_tree(&directory, &copy);
    cluster.restart_ready(victim);
    put(&cluster, victim, "2");
    let index = cluster.rpc(victim).status().unwrap().raft_applied_index;
    WAIT.until("the watermark", || stored_index(&cluster, witness, id) >= Some(index));

    // Only the victim and the holder have the last write. No running process remembers the victim's acknowledgements.
    cluster.kill(witness);
    put(&cluster, holder, "3");
    cluster.kill(holder);
    cluster.kill(victim);
    files::replace_tree(&copy, &directory);
    cluster.restart(witness);
    cluster.restart(victim);
    WAIT.until("the fence", || {
        metric(&cluster, victim, "dipper_rolled_back") == Some(1.0)
    });
    assert!(cluster.rpc(witness).put(b"other", b"v").is_err());
    assert_eq!(cluster.leader(), None);
    assert_contains(&cluster.member(victim).log_text(), "the data directory is an old copy");

    cluster.restart(holder);
    cluster.await_ready(WITHIN).unwrap();
    // The victim votes and counts again.
    cluster.kill(holder);
    let rpc = cluster.rpc(victim);
    WAIT.until("a quorum with the victim", || rpc.put(b"other", b"v").is_ok());
    WAIT.until("the last write", || {
        rpc.get(b"k").is_ok_and(|read| read.kvs[0].value == "3")
    });
    assert_eq!(metric(&cluster, victim, "dipper_rolled_back"), Some(0.0));
}

#[test]
fn damaged_watermarks_file_does_not_stop_a_member() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let file = cluster.member(0).data_dir.join("WATERMARKS");
    WAIT.until("the file", || file.exists());
    cluster.kill(0);
    files::flip_bit(&file, 3);
    cluster.restart_ready(0);
    assert!(cluster.member(0).log_text().contains("ignoring the WATERMARKS file"));
    assert_eq!(metric(&cluster, 1, "dipper_rollbacks_total"), Some(0.0));
}
