//! The facts that a member reports to `move` and `restore` on request.

use dipper_client::restore::{RestoreStatusRequest, RestoreStatusResponse};
use testkit::{Cluster, Kind};

use super::{members::wait_for_async, move_limits::Single};

async fn status(cluster: &Single) -> RestoreStatusResponse {
    let request = RestoreStatusRequest {
        checks_archive: true,
        copies_users: true,
        ..RestoreStatusRequest::default()
    };
    cluster.client.restore_status(request).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_limits_and_on_request_the_users() {
    let cluster = Single::start(Kind::Dipper);
    cluster.client.user_add("root", "secret").await.unwrap();
    let has_headroom = async || status(&cluster).await.disk_headroom_bytes.is_some();
    wait_for_async("the member to measure its disk", has_headroom).await;
    let full = status(&cluster).await;
    assert!(full.leases_max > 0);
    assert_eq!(full.archive, None);
    let users = full.users.unwrap();
    assert_eq!((users.users.len(), users.enable), (1, None));
    let plain = cluster.client.restore_status(RestoreStatusRequest::default()).await;
    assert_eq!(plain.unwrap().users, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_finds_the_writer_of_its_archive_on_the_first_request() {
    let directory = tempfile::tempdir().unwrap();
    let flag = format!("--backup-to={}", directory.path().display());
    let start = || Single::of(Cluster::start(Kind::Dipper, 1, &[&flag]));
    let first = start();
    first.client.put("a", "1").await.unwrap();
    let is_archived = async || status(&first).await.archive.unwrap().highest_revision == 2;
    wait_for_async("the write to be archived", is_archived).await;
    assert_eq!(status(&first).await.archive.unwrap().shared_with, None);
    let second = start();
    let check = status(&second).await.archive.unwrap();
    assert!(check.shared_with.is_some() && check.highest_revision == 2, "{check:?}");
}
