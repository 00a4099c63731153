//! kube-bench's checks for the CIS Kubernetes Benchmark: a process called `etcd`, its TLS flags (section 2), and the
//! mode and owner of its data directory (1.1.11 and 1.1.12). It skips section 2 if it finds no such process.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown, symlink},
    path::Path,
    process::Command,
};

use testkit::{
    Cluster,
    ca::Authority,
    ctl::{dipperctl, dipperctl_path},
    files,
    ports::Port,
    programs,
    wait::wait_for,
};

/// A user and a group ID.
type Owner = (u32, u32);

#[test]
fn drop_in_member_passes_after_a_recovery_and_a_self_repair() {
    let (mut cluster, _ports) = prepare(2, &["--initial-cluster-state=auto"]);
    let owners = [0, 1].map(|i| create_for_etcd(&cluster.member(i).data_dir));
    // An upgrade will delete the program that member 0 runs.
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::hard_link(programs::dipper(), installed.path().join("dipper")).unwrap();
    symlink("dipper", installed.path().join("etcd")).unwrap();
    cluster.member_mut(0).binary = installed.path().join("etcd");
    cluster.start_all();
    (0..2).for_each(|i| assert_passes(&cluster, i, owners[i]));
    drop(installed);

    cluster.kill(1);
    wait_for("member 0 to lose its leader", || {
        let page = cluster.metrics(0);
        files::metric(&page, "etcd_server_has_leader") == Some(0.0)
    });
    let endpoint = format!("--endpoints={}", cluster.client_url(0));
    dipperctl(&[&endpoint, "--command-timeout=60s", "recover", "--yes"]);
    assert_passes(&cluster, 0, owners[0]);

    // Member 1 finds that the cluster has continued without it, restarts itself, and replaces its data.
    cluster.restart(1);
    wait_for("the self-repair", || {
        cluster.member(1).log_text().contains("restarting, to rejoin")
            && matches!(cluster.http(1, "/readyz"), Ok((200, _)))
    });
    assert_passes(&cluster, 1, owners[1]);
}

#[test]
fn drop_in_member_passes_after_an_import_and_a_restore() {
    let (mut cluster, _ports) = prepare(1, &[]);
    let data_dir = cluster.member(0).data_dir.clone();
    let owner = create_for_etcd(&data_dir);
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-node/tests/fixtures/etcd");
    for (suffix, file) in [("db", "snap/db"), ("wal", "wal/0000000000000000-0000000000000000.wal")] {
        let file = data_dir.join("member").join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::copy(fixture.join(format!("restored-alone-3.7.{suffix}")), file).unwrap();
    }
    cluster.start_all();
    assert!(data_dir.join("member.imported").exists());
    assert_passes(&cluster, 0, owner);

    let snapshot = cluster.directory().join("snapshot.db").display().to_string();
    dipperctl(&["--endpoints", cluster.client_url(0), "snapshot", "save", &snapshot]);
    let etcdutl = cluster.directory().join("etcdutl");
    symlink(dipperctl_path(), &etcdutl).unwrap();
    // A directory that the restore creates belongs to the user who runs it.
    for exists in [true, false] {
        cluster.kill(0);
        fs::remove_dir_all(&data_dir).unwrap();
        let owner = if exists {
            create_for_etcd(&data_dir)
        } else {
            owner_of(cluster.directory())
        };
        cluster.restore_all(&etcdutl, &["snapshot", "restore", &snapshot]);
        cluster.restart_ready(0);
        assert_passes(&cluster, 0, owner);
    }
}

/// Prepares members that run as `etcd` with kubeadm's TLS flags. The harness keeps its plaintext client URL.
fn prepare(size: usize, flags: &[&str]) -> (Cluster, Vec<Port>) {
    let mut cluster = Cluster::prepare_dipper(size, flags);
    let etcd = cluster.directory().join("etcd");
    symlink(programs::dipper(), &etcd).unwrap();
    let ca = Authority::new(cluster.directory(), "ca");
    let (server, ca) = (ca.certify("server", 1), ca.file());
    let ports: Vec<Port> = (0..size).map(|_| Port::reserve()).collect();
    for (i, port) in ports.iter().enumerate() {
        let plain = cluster.member(i).peer_url.clone();
        let secure = plain.replace("http:", "https:");
        cluster.advertise(&plain, &secure);
        let member = cluster.member_mut(i);
        member.binary.clone_from(&etcd);
        member.arguments.extend([
            format!("--listen-client-urls=https://{},{}", port.address(), member.client_url),
            format!("--listen-peer-urls={secure}"),
        ]);
        for side in ["", "peer-"] {
            member.arguments.extend([
                format!("--{side}cert-file={}", server.certificate.display()),
                format!("--{side}key-file={}", server.key.display()),
                format!("--{side}trusted-ca-file={}", ca.display()),
                format!("--{side}client-cert-auth=true"),
            ]);
        }
    }
    (cluster, ports)
}

/// Creates a data directory as kubeadm does. As root, also gives it to another user, as the benchmark demands.
fn create_for_etcd(data_dir: &Path) -> Owner {
    DirBuilder::new().mode(0o700).create(data_dir).unwrap();
    if rustix::process::geteuid().is_root() {
        chown(data_dir, Some(2379), Some(2380)).unwrap();
    }
    owner_of(data_dir)
}

fn owner_of(directory: &Path) -> Owner {
    let metadata = fs::metadata(directory).unwrap();
    (metadata.uid(), metadata.gid())
}

/// Checks member `i` from what `ps` shows of it.
#[track_caller]
fn assert_passes(cluster: &Cluster, i: usize, owner: Owner) {
    let ps = Command::new("ps")
        .args(["-ww", "-C", "etcd", "-o", "pid=,args="])
        .output();
    let listed = String::from_utf8(ps.expect("ps is installed").stdout).unwrap();
    let pid = cluster.pid(i);
    let prefix = format!("{pid} ");
    let Some(line) = listed.lines().find_map(|line| line.trim_start().strip_prefix(&prefix)) else {
        let name = fs::read_to_string(format!("/proc/{pid}/comm"));
        panic!("`ps -C etcd` does not list member {i}, whose name is {name:?}");
    };
    let mut words = line.split_whitespace();
    assert!(Path::new(words.next().unwrap()).ends_with("etcd"), "{line}");
    let flags: BTreeMap<&str, &str> = words.filter_map(|word| word.split_once('=')).collect();
    for side in ["", "peer-"] {
        let value = |name: &str| flags.get(format!("--{side}{name}").as_str()).copied();
        for name in ["cert-file", "key-file", "trusted-ca-file"] {
            assert!(value(name).is_some(), "--{side}{name} is missing: {line}");
        }
        assert_eq!(value("client-cert-auth"), Some("true"), "{line}");
        assert_eq!(value("auto-tls"), None, "{line}");
    }
    let data_dir = Path::new(flags["--data-dir"]);
    assert_eq!(fs::metadata(data_dir).unwrap().mode() & 0o7777, 0o700);
    assert_eq!(owner_of(data_dir), owner);
}
