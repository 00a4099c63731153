//! Writes the fixture of a release: fills a cluster with every kind of state that the release has, kills it under load,
//! and records what the release serves after a restart.

use std::{
    sync::{Arc, Mutex},
    thread::sleep,
    time::{Duration, Instant},
};

use dipper_client::{Client, Error, etcdserverpb::LeaseGrantRequest};
use testkit::{
    Cluster, Kind,
    files::copy_tree,
    old_data::{AGE_SECONDS, Release},
    request,
    rpc::{block_on, runtime},
    values::noise,
    wait::Wait,
};

use super::{
    assert_same_text,
    saved::{LOGINS, ROLES, Saved, Tail, client, packed},
    state,
};
use crate::{backup::save, upgrade::await_format, zones::await_labels};

/// The size of a value that is stored out of line.
const LARGE_BYTES: usize = 9000;
/// A lease that outlasts any test.
pub const LEASE: i64 = 1;
/// The zone of each founder, and of the member that replaces the first.
const ZONES: [&str; 4] = ["a", "b", "c", "d"];
/// Number of acknowledged writes before the first member is paused, and again before the second is.
const WRITES_PER_STAGE: usize = 100;
const WITHIN: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(WITHIN).every_ms(1);

#[test]
#[ignore = "scripts/save-fixtures runs it"]
fn generate_cluster_fixture() {
    let release = Release::from_environment();
    assert!(!packed(&release.name).exists(), "a fixture is never written again");
    let saved = Saved::new(release.format);
    let mut cluster = found(&release);
    let members = fill(&release, &mut cluster);
    let members = kill_under_load(&saved, &mut cluster, members);
    for (role, i) in ROLES.into_iter().zip(members) {
        saved.add_member(role, cluster.member(i));
    }
    // The killed cluster keeps its peer ports reserved for these copies.
    record(&release, &saved, Tail::Kept);
    record(&release, &saved, Tail::Dropped);
    let [kept, dropped] = [Tail::Kept, Tail::Dropped].map(|tail| saved.expected(tail));
    assert!(kept.len() > dropped.len(), "the leader has no tail: run this again");
    saved.pack(&release.name);
}

/// Starts three members, and waits until they use the release's newest format.
fn found(release: &Release) -> Cluster {
    let mut cluster = release.prepare(3, &["--bcrypt-cost=4"]);
    (0..3).for_each(|i| cluster.member_mut(i).set_flag("zone", ZONES[i]));
    cluster.start_all();
    await_format(&cluster, release.format);
    await_labels(&cluster, 0, &ZONES[..3]);
    cluster
}

/// Writes every kind of state. Returns the members that remain.
fn fill(release: &Release, cluster: &mut Cluster) -> [usize; 3] {
    let anonymous = client(cluster, 1, None);
    block_on(anonymous.put("moved/1", compressible("moved")).send()).unwrap();
    release.move_away(cluster.client_url(1), None, "moved/");
    let compacted = block_on(write_old_keys(&anonymous)).unwrap();
    // A restart puts these writes into SSTs and blob files, and empties the back-reference window.
    (0..3).for_each(|i| assert!(cluster.stop(i, WITHIN).success()));
    cluster.start_all();
    let members = [replace_first_member(cluster), 1, 2];
    let anonymous = client(cluster, 1, None);
    block_on(write_new_keys(&anonymous, compacted)).unwrap();
    block_on(anonymous.zone_prefer(&ZONES[1..3])).unwrap();
    block_on(enable_auth(&anonymous)).unwrap();
    // The leader moves to a preferred zone, and checkpoints the long leases every 10 s.
    sleep(Duration::from_secs(12));
    members
}

/// Returns a revision to compact at, which has history on both sides.
async fn write_old_keys(client: &Client) -> Result<i64, Error> {
    for (id, ttl) in [(LEASE, 8_000_000_000), (2, 100_000), (3, 200_000), (4, 300_000)] {
        client.lease_grant_with(LeaseGrantRequest { id, ttl }).await?;
    }
    for number in 0..4 {
        client.put(format!("noise/{number}"), incompressible(number)).await?;
        let key = format!("text/{number}");
        client.put(&key, compressible(&key)).await?;
    }
    for (key, value) in [("a", "1"), ("b/1", "1"), ("b/2", "1"), ("gone", "1"), ("empty", "")] {
        client.put(key, value).await?;
    }
    client.delete("gone").await?;
    let compacted = client.put("a", "2").await?.header.unwrap().revision;
    client.put(&b"\0binary\xff"[..], &b"\0\n\xff"[..]).await?;
    for (key, lease) in [("leased/a", LEASE), ("leased/b", 2), ("leased/c", 2), ("leased/d", 3)] {
        client.put(key, "1").lease(lease).await?;
    }
    client.txn().then_put("t/1", "1").then_put("t/2", "1").await?;
    Ok(compacted)
}

/// Compacts, and replaces and deletes keys of every kind. The large values 1 and 2 are left for the tests.
async fn write_new_keys(client: &Client, compacted: i64) -> Result<(), Error> {
    client.compact_with(request::compact(compacted)).await?;
    client.put("noise/0", compressible("replaced")).await?;
    client.put("text/0", incompressible(9)).await?;
    client.delete("noise/3").await?;
    client.txn().then_delete("text/3").then_put("t/1", "2").await?;
    client.delete("b/").prefix().await?;
    client.put("gone", "back").await?;
    client.put("leased/c", "moved").lease(LEASE).await?;
    client.lease_keep_alive_once(2).await?;
    client.lease_revoke(3).await.map(drop)
}

async fn enable_auth(client: &Client) -> Result<(), Error> {
    for (user, password, role) in [("root", LOGINS[0].1, "root"), ("ann", LOGINS[2].1, "writer")] {
        client.user_add(user, password).await?;
        client.role_add(role).await?;
        client.user_grant_role(user, role).await?;
    }
    let permission = request::read_write("b/", "b0");
    client.role_grant_permission("writer", permission).await?;
    client.user_change_password("ann", LOGINS[1].1).await?;
    client.user_add_without_password("service").await?;
    client.auth_enable().await.map(drop)
}

/// Adds a learner, promotes it and removes member 0. Returns the new member.
fn replace_first_member(cluster: &mut Cluster) -> usize {
    let removed = cluster.member_id(0);
    let newcomer = cluster.add_newcomer(true);
    cluster.member_mut(newcomer).set_flag("bcrypt-cost", "4");
    cluster.member_mut(newcomer).set_flag("zone", ZONES[newcomer]);
    cluster.restart(newcomer);
    let has_state = |cluster: &Cluster| cluster.rpc(newcomer).status().is_ok_and(|status| status.leader != 0);
    let deadline = Instant::now() + WITHIN;
    cluster.await_condition(newcomer, deadline, has_state).unwrap();
    let added = cluster.member_id(newcomer);
    let wait = Wait::up_to(WITHIN);
    wait.until_ok(|| cluster.rpc(1).member_promote(added));
    wait.until_ok(|| cluster.rpc(1).member_remove(removed));
    cluster.kill(0);
    cluster.await_ready(WITHIN).unwrap();
    newcomer
}

/// Pauses the followers one after the other under load, and then kills all members. Returns them in the order of
/// [`ROLES`].
fn kill_under_load(saved: &Saved, cluster: &mut Cluster, mut members: [usize; 3]) -> [usize; 3] {
    members.sort_by_cached_key(|&i| cluster.metric(i, "etcd_server_is_leader") < 1.0);
    let [leader, follower, lagging] = members;
    let clients = members.map(|i| saved.client(cluster, i));
    for client in &clients {
        block_on(client.get("a").send()).expect("a login");
    }
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let count = || acknowledged.lock().unwrap().len();
    let start = |writer, client: &Client| runtime().spawn(write(client.clone(), writer, Arc::clone(&acknowledged)));
    let mut writers: Vec<_> = (0..9).map(|writer| start(writer, &clients[writer % 3])).collect();
    for paused in [lagging, follower] {
        let goal = count() + WRITES_PER_STAGE;
        WAIT.until("acknowledged writes", || count() >= goal);
        cluster.pause(paused);
    }
    // Only the leader logs these writes. It is killed before it notices that it has lost its quorum.
    writers.extend((9..12).map(|writer| start(writer, &clients[0])));
    sleep(Duration::from_millis(100));
    for i in [leader, follower, lagging] {
        cluster.kill(i);
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    saved.write("acknowledged", &acknowledged.lock().unwrap().join("\n"));
    members
}

/// Overwrites a few keys with unique values, of which some are large, until a write fails.
async fn write(client: Client, writer: usize, acknowledged: Arc<Mutex<Vec<String>>>) {
    for sequence in 0..1000 {
        let key = format!("load/{writer}/{}", sequence % 3);
        let mut value = format!("{writer}-{sequence}");
        if (writer + sequence).is_multiple_of(10) {
            value = compressible(&value);
        }
        let Ok(put) = client.put(&key, &value).await else {
            return;
        };
        let line = state::describe_put(put.header.unwrap().revision, &key, &value);
        acknowledged.lock().unwrap().push(line);
    }
}

/// Restarts the release on copies of the directories, and adds its state to the fixture.
fn record(release: &Release, saved: &Saved, tail: Tail) {
    let binary = release.dipper.clone();
    let mut cluster = saved.prepare(&Kind::Other { binary }, copy_tree);
    (0..3).for_each(|i| cluster.member_mut(i).skew_clock(-AGE_SECONDS.cast_signed()));
    saved.start_prepared(&mut cluster, tail);
    let [first, others @ ..] = [0, 1, 2].map(|i| state::describe(saved, &cluster, i));
    for other in others {
        assert_same_text("another member", &other, &first);
    }
    saved.write(tail.file(), &first);
    if matches!(tail, Tail::Kept) {
        save(&saved.client(&cluster, 0), &saved.path("backup.db"));
        saved.write("backup.answers", &state::describe_backup(saved, &cluster, 0));
    }
}

/// Returns a large value that a leader compresses.
pub fn compressible(text: &str) -> String {
    format!("{text} ").repeat(LARGE_BYTES / text.len())
}

/// Returns a large value that a leader cannot compress. It is text, so that it takes little space in the fixture.
pub fn incompressible(seed: u64) -> Vec<u8> {
    noise(seed, LARGE_BYTES).iter().map(|byte| b'A' + byte % 26).collect()
}
