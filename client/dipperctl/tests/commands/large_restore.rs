//! A point-in-time restore of three members whose count index has more than one block.

use std::time::Duration;

use dipper_client::Client;
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
};

use super::archive::await_revision;

const KEYS: usize = 70_000;
const KEYS_PER_TXN: usize = 125;
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn cluster_restored_with_a_bump_starts_twice_with_the_whole_state() {
    let mut source = Cluster::start(Kind::Dipper, 1, &[]);
    let url = source.client_url(0).to_owned();
    let client = Client::builder().endpoints([&url]).connect().await.unwrap();
    let mut revision = 0;
    for first in (0..KEYS).step_by(KEYS_PER_TXN) {
        let keys = (first..first + KEYS_PER_TXN).map(|number| format!("z{number:06}"));
        let txn = keys.fold(client.txn(), |txn, key| txn.then_put(key, "v"));
        revision = txn.await.unwrap().header.unwrap().revision;
    }
    let archive = source.directory().join("archive").display().to_string();
    source.stop(0, STOP_TIMEOUT);
    source.member_mut(0).arguments.push(format!("--backup-to={archive}"));
    source.restart_ready(0);
    await_revision(&archive, revision);
    add_lease_and_user(&url, "user");
    // A first key that is newer than the archive's snapshot shifts every boundary of the index.
    let client = Client::builder().endpoints([&url]).connect().await.unwrap();
    client.put("a", "v").await.unwrap();
    let expected = State::of(&url);
    await_revision(&archive, expected.revision);
    source.kill(0);

    let expected = expected.bumped(1_000);
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 3, &[]);
    let arguments = [
        "snapshot",
        "restore",
        "--from",
        &archive,
        "--bump-revision=1000",
        "--mark-compacted",
    ];
    cluster.restore_all(&testkit::programs::built("dipperctl"), &arguments);
    for start in 0..2 {
        cluster.start_all();
        State::of(cluster.client_url(start)).assert_copies(&expected);
        for i in 0..3 {
            assert!(cluster.stop(i, STOP_TIMEOUT).success());
        }
    }
}
