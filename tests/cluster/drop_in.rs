//! Dipper in etcd's place: the version line, the default data directory and the log lines that scripts wait for. The
//! `import` module covers directories that etcd's tools have written.

mod import;

use std::{
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use host::data_dir::FORMAT_VERSION;
use testkit::{
    Cluster, Kind,
    copies::State,
    files::{self, Started},
    process::stdout,
    programs,
    rpc::Rpc,
    wait::Wait,
};

use super::upgrade::await_format;

const WITHIN: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(WITHIN);
const ESTABLISHED: &str = "established TCP streaming connection with remote peer";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Links `directory/etcd` to this build, as the packages do.
fn link_as_etcd(directory: &Path) -> PathBuf {
    let link = directory.join("etcd");
    symlink(programs::dipper(), &link).unwrap();
    link
}

#[test]
fn version_line_is_etcds_only_when_called_as_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let (etcd, dipper) = (proto::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
    assert_eq!(
        stdout(Command::new(link_as_etcd(directory.path())).arg("--version")),
        format!("etcd Version: {etcd}\ndipper Version: {dipper}\n")
    );
    assert_eq!(
        stdout(Command::new(programs::dipper()).arg("--version")),
        format!("dipper Version: {dipper}\netcd API: {etcd}\n")
    );
}

#[test]
fn default_data_directory_is_etcds_when_called_as_etcd() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    assert!(cluster.stop(0, WITHIN).success());
    let (etcd, member) = (link_as_etcd(cluster.directory()), cluster.member(0));
    let checked = |program: &Path, extra: &[&str]| {
        let flags = member.arguments.iter().filter(|flag| !flag.starts_with("--data-dir="));
        let mut command = Command::new(program);
        command.current_dir(cluster.directory());
        stdout(command.args(flags).args(extra).arg("--check"))
    };
    assert!(checked(&etcd, &[]).contains(" m0.etcd is available"));
    assert!(checked(&etcd, &["--data-dir=m0.dipper"]).contains(" m0.dipper is available"));
    assert!(checked(&programs::dipper(), &[]).contains(" m0.dipper is available"));
    files::copy_tree(&member.data_dir, &cluster.directory().join("m0.dipper"));
    assert!(checked(&etcd, &[]).contains(" m0.dipper belongs to member"));
}

#[test]
fn log_has_etcds_lines_for_a_peer_connection_and_a_removed_member() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    for i in 0..3 {
        WAIT.until(ESTABLISHED, || cluster.member(i).log_text().contains(ESTABLISHED));
        assert!(!cluster.member(i).log_text().contains(REMOVED));
    }
    let rpcs: Vec<Rpc> = (0..3).map(|i| cluster.rpc(i)).collect();
    let id = rpcs[2].status().unwrap().header.unwrap().member_id;
    cluster.kill(2);
    // The cluster refuses a removal until it has a leader and has been connected for a while.
    WAIT.until("the removal", || {
        let removed = rpcs[0].member_remove(id);
        removed.is_ok() || removed.is_err_and(|status| status.code() == tonic::Code::NotFound)
    });
    // A linearizable read makes each peer apply the removal.
    WAIT.until("both peers", || rpcs[0].serves() && rpcs[1].serves());

    // Start scripts decide by whichever line comes first.
    let from = cluster.member(2).log_text().len();
    cluster.restart(2);
    assert!(cluster.member_mut(2).await_exit(WITHIN).success());
    let log = files::log_from(cluster.member(2), from);
    assert!(log.contains(REMOVED) && !log.contains(ESTABLISHED), "{log}");
}

#[test]
#[ignore = "make test-compat: needs etcd"]
fn etcd_does_not_start_on_a_members_directory() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    await_format(&cluster, FORMAT_VERSION);
    cluster.rpc(0).put(b"k", b"v").unwrap();
    let before = State::of(cluster.client_url(0));
    assert!(cluster.stop(0, WITHIN).success());
    let arguments = cluster.member(0).arguments.clone();
    let member = cluster.member_mut(0);
    member.arguments.retain(|flag| !flag.starts_with("--preallocate"));
    for etcd in [programs::etcd(), programs::etcd_35(), programs::etcd_37()] {
        member.binary = etcd;
        let started = files::start(member);
        assert!(
            matches!(&started, Started::Refused(log) if log.contains("proxy")),
            "{started:?}"
        );
    }
    member.binary = programs::dipper();
    member.arguments = arguments;
    cluster.restart_ready(0);
    State::of(cluster.client_url(0)).assert_copies(&before);
}

/// `kubeadm reset` empties the directory before it stops the member, and the next `kubeadm join` needs it empty.
#[test]
fn member_whose_directory_is_emptied_exits_and_leaves_it_empty() {
    let mut cluster = Cluster::prepare_dipper(2, &["--audit-log=stdout"]);
    cluster.start_all();
    let (rpc, directory) = (cluster.rpc(0), cluster.member(0).data_dir.clone());
    await_format(&cluster, FORMAT_VERSION);
    WAIT.until("a put", || rpc.put(b"k", b"v").is_ok());
    WAIT.until("both files", || {
        ["WATERMARKS", "AUDIT"].iter().all(|name| directory.join(name).exists())
    });
    files::empty(&directory);
    // The put changes both files, unless the member has noticed the loss already.
    drop(rpc.put(b"k", b"v"));
    assert!(!cluster.member_mut(0).await_exit(WITHIN).success());
    assert_eq!(files::entry_names(&directory), [] as [PathBuf; 0]);
    let log = cluster.member(0).log_text();
    assert!(log.contains("this member has lost its files"), "{log}");
}
