//! Data format compatibility. Data directories from earlier versions open and return the same responses. Directories
//! from later versions are rejected with a clear error.
//!
//! Fixtures such as `fixtures/data-v1` are never regenerated. Each format change adds a new fixture.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use crate::{
    backup::make_standby,
    upgrade::await_format,
    zones::{await_labels, await_zones},
};
use dipper_client::{
    Client,
    follow::{
        ArchivedEntry, ArchivedEvent, FollowRequest, Journal, MoveStep, Opening, Place, RaiseCause, RaiseRevision,
        Step, Transfer,
    },
    restore::RestoreStatusRequest,
};
use host::{Cause, data_dir::FORMAT_VERSION};
use prost::Message as _;
use proto::{
    COMMAND_VERSION,
    etcdserverpb::{AlarmRequest, AlarmType, LeaseGrantRequest, LeaseTimeToLiveRequest, alarm_request::AlarmAction},
    move_alarm,
    node::{Command, CommandBatch},
};
use raft::eraftpb::Entry;
use replica::log::{Log as _, LogWrite, rocks::RocksLog};
use testkit::{
    Cluster,
    files::{Started, copy_tree, files_below, start},
    request::{self, CompactExt, IntoOp, PutExt, RangeExt, WatchExt},
    rpc::{Rpc, block_on},
    text::assert_contains,
    values::describe,
};

const STOPS_WITHIN: Duration = Duration::from_secs(10);
const RAISED_WITHIN: Duration = Duration::from_secs(20);
/// Maximum size of a fixture. It is small because fixtures are checked into the repository.
const FIXTURE_BYTES_MAX: u64 = 200 << 10;
/// The member's advertised peer URL. Member and cluster IDs are derived from it, so it must match the URL that the
/// fixtures were made with. Nothing listens on it.
const PEER_URL: &str = "http://127.0.0.1:23800";
/// The fixture's compaction revision. `OLD` is a later historical revision.
const COMPACTED: i64 = 6;
const OLD: i64 = 9;
/// ID of the fixture's lease, whose TTL is too long to ever expire.
const LEASE: i64 = 7;
const LEASE_SECONDS: i64 = 8_000_000_000;
/// The zone of the member, and the preferred zone, in fixtures from format 7 on.
const ZONE: &str = "east";
/// The clusters that the keys came from, and were about to move to, in fixtures from format 12 on.
const SOURCE_ID: u64 = 0xa1;
const DESTINATION_ID: u64 = 0xb2;
/// The keys whose large values were written before `COMPACTED`, in fixtures from format 9 on.
const OLD_BLOBS: [&str; 3] = ["old-deleted", "old-kept", "old-overwritten"];

fn fixture(version: u64) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../raft-node/tests/fixtures/data-v{version}"))
}

fn expected_answers(version: u64) -> PathBuf {
    fixture(version).with_extension("answers")
}

/// Prepares a single member with the fixture's identity, without starting it.
fn member() -> Cluster {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    for argument in &mut cluster.member_mut(0).arguments {
        if argument.starts_with("--initial-cluster=") {
            *argument = format!("--initial-cluster=m0={PEER_URL}");
        } else if argument.starts_with("--initial-advertise-peer-urls=") {
            *argument = format!("--initial-advertise-peer-urls={PEER_URL}");
        }
    }
    cluster
}

/// Like `member`, with a copy of the fixture as its data directory.
fn member_with_fixture(version: u64) -> Cluster {
    let cluster = member();
    copy_tree(&fixture(version), &cluster.member(0).data_dir);
    cluster
}

fn refusal(cluster: &mut Cluster) -> String {
    match start(cluster.member_mut(0)) {
        Started::Refused(output_text) => output_text,
        Started::Serves => panic!(
            "the member serves data of an unknown format:\n{}",
            cluster.member(0).log_tail()
        ),
    }
}

/// Returns all client-visible state as text.
fn answers(rpc: &Rpc) -> String {
    let mut text = String::new();
    let all = |revision| request::get_all().revision(revision);
    for revision in [0, OLD] {
        let reply = rpc.range(all(revision)).expect("a range");
        let now = reply.header.as_ref().map_or(0, |header| header.revision);
        writeln!(text, "range at {revision}: revision {now}, count {}", reply.count).expect("a String takes it");
        for kv in reply.kvs {
            let (key, value) = (String::from_utf8_lossy(&kv.key), describe(&kv.value));
            let (create, modified, version, lease) = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
            writeln!(
                text,
                "  {key}={value} create {create} mod {modified} version {version} lease {lease}"
            )
            .expect("a String takes it");
        }
    }
    let compacted = rpc.range(all(COMPACTED - 1)).expect_err("it was compacted");
    writeln!(text, "range at {}: {}", COMPACTED - 1, compacted.message()).expect("a String takes it");
    let hash = rpc.hash_kv(0).expect("a hash");
    writeln!(
        text,
        "hash {:08x}, compacted {}, at {}",
        hash.hash, hash.compact_revision, hash.hash_revision
    )
    .expect("a String takes it");
    let reply = rpc.lease_time_to_live(LeaseTimeToLiveRequest { id: LEASE, keys: true });
    let reply = reply.expect("a lease");
    assert!(reply.ttl > 0 && reply.ttl <= reply.granted_ttl, "{reply:?}");
    let keys: Vec<_> = reply.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
    writeln!(text, "lease {LEASE}: granted {}, keys {keys:?}", reply.granted_ttl).expect("a String takes it");
    text + &events(rpc)
}

/// Returns all events at or after the compaction revision, as text.
fn events(rpc: &Rpc) -> String {
    let create = request::watch_all().start_revision(COMPACTED).prev_kv();
    let last = rpc
        .get(b"a")
        .expect("a read")
        .header
        .map_or(0, |header| header.revision);
    let mut replies = rpc.open_watch(create).expect("a watch");
    block_on(async move {
        let (mut text, mut seen) = (String::new(), 0);
        while seen < last {
            let reply = tokio::time::timeout(Duration::from_secs(20), replies.message())
                .await
                .expect("events in time");
            for event in reply.expect("no error").expect("no end").events {
                let (kind, kv) = (event.r#type, event.kv.unwrap_or_default());
                let before = event.prev_kv.map(|kv| describe(&kv.value));
                let (key, value) = (String::from_utf8_lossy(&kv.key), describe(&kv.value));
                writeln!(
                    text,
                    "event at {}: type {kind} {key}={value}, before it {before:?}",
                    kv.mod_revision
                )
                .expect("a String takes it");
                seen = kv.mod_revision;
            }
        }
        text
    })
}

#[test]
fn data_dir_of_every_format_version_opens_and_returns_the_recorded_responses() {
    for version in 1..=FORMAT_VERSION {
        let fixture = fixture(version);
        let bytes = |file: &PathBuf| fs::metadata(fixture.join(file)).map_or(0, |meta| meta.len());
        let bytes: u64 = files_below(&fixture).iter().map(bytes).sum();
        assert!((1..FIXTURE_BYTES_MAX).contains(&bytes), "{bytes} bytes");
        let mut cluster = member_with_fixture(version);
        let expected = fs::read_to_string(expected_answers(version)).expect("the fixture's answers");
        // Start twice, so that the second start opens the directory after the current build has written to it.
        for _ in 0..2 {
            let started = start(cluster.member_mut(0));
            assert!(matches!(started, Started::Serves), "{started:?}");
            assert_eq!(answers(&cluster.rpc(0)), expected);
            // The version in `FORMAT` must be raised. Otherwise an older release would open the directory and mistake
            // the new data for corruption. A single member can raise it without waiting for peers.
            let format = || fs::read_to_string(cluster.member(0).data_dir.join("FORMAT")).expect("FORMAT");
            let began = Instant::now();
            while !format().contains(&says(FORMAT_VERSION)) {
                assert!(began.elapsed() < RAISED_WITHIN, "{}", format());
                thread::sleep(Duration::from_millis(20));
            }
            assert!(cluster.stop(0, STOPS_WITHIN).success());
        }
        cluster.restart_ready(0);
        cluster.rpc(0).put(b"a", b"goes on").expect("it can be written to");
    }
}

#[test]
fn data_dir_of_format_7_keeps_its_preferred_zone() {
    let mut cluster = member_with_fixture(7);
    cluster.restart_ready(0);
    await_zones(&cluster, 0, |zones| zones.preferred == [ZONE]);
}

#[test]
fn data_dir_of_format_9_returns_replaced_blobs_whose_events_are_compacted() {
    let mut cluster = member_with_fixture(9);
    cluster.restart_ready(0);
    cluster.rpc(0).delete(b"old-kept").expect("a delete");
    cluster
        .rpc(0)
        .compact(request::compact(OLD).physical())
        .expect("a compaction");
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.restart_ready(0);
    for key in OLD_BLOBS {
        let found = cluster.rpc(0).range(request::get(key).revision(OLD)).expect("a range");
        assert!(found.kvs[0].mod_revision < COMPACTED, "{key}");
        assert_eq!(
            describe(&found.kvs[0].value),
            describe(old_blob(key).as_bytes()),
            "{key}"
        );
    }
}

#[test]
fn data_dir_of_format_12_keeps_its_records_of_moves() {
    let mut cluster = member_with_fixture(12);
    cluster.restart_ready(0);
    let client = client(&cluster);
    // A departure is reported only while its move has closed the cluster.
    close_for_move(&cluster);
    let status = block_on(client.restore_status(RestoreStatusRequest::default())).expect("the status");
    let transfers = status.transfers.expect("the records");
    let others = |records: &[Transfer]| records.iter().map(|record| record.other_id).collect::<Vec<_>>();
    assert_eq!(others(&transfers.receipts), [SOURCE_ID]);
    assert_eq!(others(&transfers.departures), [DESTINATION_ID]);
}

fn client(cluster: &Cluster) -> Client {
    block_on(Client::builder().endpoints([cluster.client_url(0)]).connect()).expect("a client")
}

/// Returns the ID of the fixture's move of all keys.
fn move_id() -> u64 {
    move_alarm::id(DESTINATION_ID, 0)
}

/// Activates the alarm of the fixture's move.
fn close_for_move(cluster: &Cluster) {
    let request = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: move_id(),
        alarm: AlarmType::Corrupt.into(),
    };
    block_on(cluster.rpc(0).maintenance.clone().alarm(request)).expect("the alarm of a move");
}

fn old_blob(key: &str) -> String {
    key.repeat(2000)
}

fn says(version: u64) -> String {
    format!("\nformat: {version}\n")
}

#[test]
fn newer_data_format_is_rejected_with_both_versions_in_the_error() {
    let mut cluster = member_with_fixture(FORMAT_VERSION);
    let path = cluster.member(0).data_dir.join("FORMAT");
    let text = fs::read_to_string(&path).expect("FORMAT");
    let newer = text.replace(&says(FORMAT_VERSION), &says(FORMAT_VERSION + 1));
    assert_ne!(newer, text);
    fs::write(&path, newer).expect("a newer FORMAT");
    let output_text = refusal(&mut cluster);
    let versions = format!(
        "format {}); this build reads up to {FORMAT_VERSION}",
        FORMAT_VERSION + 1
    );
    for words in [Cause::Newer.phrase(), "FORMAT", &versions] {
        assert!(output_text.contains(words), "the error lacks {words}: {output_text}");
    }
    // The rejected start changed nothing: with `FORMAT` restored, the directory opens.
    fs::write(&path, text).expect("the old FORMAT");
    assert!(matches!(start(cluster.member_mut(0)), Started::Serves));
}

/// Appends `batch` to a stopped member's log as a committed entry, as if a leader running a newer version had sent it.
/// Returns the entry's index.
fn append_committed(raft: &Path, batch: &CommandBatch) -> u64 {
    let mut log = RocksLog::open(raft).expect("the log of a stopped member");
    let last = log.recovered().last;
    let mut hard_state = log.recovered().hard_state.clone();
    let entry = Entry {
        index: last.index + 1,
        term: last.term,
        data: batch.encode_to_vec().into(),
        ..Entry::default()
    };
    hard_state.commit = entry.index;
    log.write(&[LogWrite {
        entries: vec![entry],
        hard_state: Some(hard_state),
    }]);
    log.mark();
    last.index + 1
}

#[test]
fn log_entry_from_newer_version_fails_startup_with_a_clear_error() {
    let newer = CommandBatch {
        version: COMMAND_VERSION + 1,
        commands: Vec::new(),
        ..CommandBatch::default()
    };
    let unknown = CommandBatch {
        version: COMMAND_VERSION,
        commands: vec![Command {
            op: None,
            ..Command::default()
        }],
        ..CommandBatch::default()
    };
    for (batch, words) in [
        (newer, &format!("its commands are of version {}", COMMAND_VERSION + 1)),
        (unknown, &"a command of a kind that this build does not know".to_owned()),
    ] {
        let mut cluster = member_with_fixture(FORMAT_VERSION);
        let index = append_committed(&cluster.member(0).data_dir.join("raft"), &batch);
        for _ in 0..2 {
            let output_text = refusal(&mut cluster);
            assert_contains(&output_text, &format!("entry {index} was written by a newer dipper"));
            assert_contains(&output_text, words);
        }
    }
}

/// Returns a running member that was made a standby, received `a = 1` from another cluster, and was opened by a
/// move. It was then closed by a move of its own, and reopened with a raised revision. It is in the preferred
/// zone `ZONE`.
fn member_that_followed() -> Cluster {
    let mut cluster = member();
    cluster.member_mut(0).arguments.push(format!("--zone={ZONE}"));
    cluster.restart_ready(0);
    make_standby(&mut cluster);
    await_labels(&cluster, 0, &[ZONE]);
    block_on(client(&cluster).zone_prefer([ZONE])).expect("a preferred zone");
    let put = ArchivedEvent {
        revision: 2,
        key: "a".into(),
        value: "1".into(),
        ..ArchivedEvent::default()
    };
    let entry = ArchivedEntry {
        place: Some(Place { revision: 2, index: 9 }),
        journal: Some(Journal {
            first: 2,
            ..Journal::default()
        }),
        events: vec![put],
    };
    block_on(client(&cluster).follow(&FollowRequest {
        entries: vec![entry],
        ..FollowRequest::default()
    }))
    .expect("it follows");
    await_format(&cluster, FORMAT_VERSION);
    open_with_receipt(&cluster);
    abandon_own_move(&cluster);
    cluster
}

/// Opens the standby of `make_standby`, which is at revision 2, as a move does.
fn open_with_receipt(cluster: &Cluster) {
    let receipt = Transfer {
        move_id: move_alarm::id(1, 0),
        other_id: SOURCE_ID,
        revision: 2,
        ..Transfer::default()
    };
    let opening = Opening {
        receipt: Some(receipt),
        fill_id: 1,
        lease_grace_ms: 0,
    };
    let request = FollowRequest {
        ends: true,
        opening: Some(opening),
        ..FollowRequest::default()
    };
    block_on(client(cluster).follow(&request)).expect("an open cluster");
}

/// Announces a move of all keys, closes the cluster, and reopens it one revision later.
fn abandon_own_move(cluster: &Cluster) {
    let client = client(cluster);
    let departure = Transfer {
        move_id: move_id(),
        other_id: DESTINATION_ID,
        ..Transfer::default()
    };
    let step = Some(Step::Announce(departure));
    block_on(client.move_step(&MoveStep { step })).expect("a departure");
    close_for_move(cluster);
    let raise = RaiseRevision {
        amount: 1,
        cause: Some(RaiseCause::ClearsAlarm(move_id())),
    };
    block_on(client.raise_revision(&raise)).expect("a raised revision");
}

/// Writes the fixture for the current format. Run it manually, once per format, with
/// `scripts/cargo test --workspace --tests -- --ignored generate_data_dir_fixture_for_current_format_version`.
///
/// Use a `TMPDIR` with less than 1 GiB free. With more free space, the Raft log preallocates megabytes of WAL.
#[test]
#[ignore = "writes the fixture that the other tests read"]
fn generate_data_dir_fixture_for_current_format_version() {
    let fixture = fixture(FORMAT_VERSION);
    assert!(!fixture.exists(), "a fixture is never written again");
    let mut cluster = member_that_followed();
    write_compacted_revisions(&mut cluster);
    let rpc = cluster.rpc(0);
    rpc.put(b"gone", b"1").expect("a put");
    rpc.delete(b"gone").expect("a delete");
    let op = |key: &str| {
        let put = request::put(key, "txn");
        put.into_op()
    };
    let txn = request::txn(vec![op("t1"), op("t2")]);
    let leased = |key: &str| request::put(key, "leased").lease(LEASE);
    rpc.lease_grant(LeaseGrantRequest {
        id: LEASE,
        ttl: LEASE_SECONDS,
    })
    .expect("a lease");
    rpc.txn(txn).expect("a txn");
    rpc.put_with(leased("l1")).expect("a put");
    rpc.put_with(leased("l2")).expect("a put");
    rpc.compact(request::compact(COMPACTED)).expect("a compaction");
    rpc.delete_range(request::delete_range("b", "d")).expect("a delete");
    put_compressed(&rpc, &["large", "overwritten", "overwritten"], "before the restart");
    // Restart, so that both the Raft log and the key-value state have SSTs. Later writes go to the WAL.
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.restart_ready(0);
    // After a restart, an event normally embeds a copy of a previous value that was written before the restart. While a
    // NOSPACE alarm is active, a delete references that value instead. Include such a delete in the fixture.
    let alarm = |action| AlarmRequest {
        action,
        member_id: 1,
        alarm: 1,
    };
    let mut maintenance = rpc.maintenance.clone();
    block_on(maintenance.alarm(alarm(1))).expect("an alarm");
    rpc.delete(b"t2").expect("a delete");
    block_on(maintenance.alarm(alarm(2))).expect("no alarm");
    for (key, value) in [("a", "3"), ("c", "again"), ("z", "last")] {
        rpc.put(key.as_bytes(), value.as_bytes()).expect("a put");
    }
    put_compressed(&rpc, &["overwritten", "recent", "old-overwritten"], "after the restart");
    rpc.delete(b"old-deleted").expect("a delete");
    let url = cluster.client_url(0).to_owned();
    block_on(async {
        let client = Client::builder().endpoints([url]).lazy().expect("a client");
        client.user_add_without_password("ann").await.expect("a user");
        client.role_add("reader").await.expect("a role");
        client.user_grant_role("ann", "reader").await.expect("a role of hers");
    });
    fs::create_dir_all(fixture.parent().expect("it is in a directory")).expect("the fixtures' directory");
    fs::write(expected_answers(FORMAT_VERSION), answers(&rpc)).expect("the answers");
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    copy_tree(&cluster.member(0).data_dir, &fixture);
    for file in files_below(&fixture) {
        let name = file.file_name().expect("a file").to_string_lossy().into_owned();
        // These files are never read, and they contain the path that the fixture was made in.
        if name == "LOCK" || name.starts_with("LOG") || name.starts_with("OPTIONS-") {
            fs::remove_file(fixture.join(file)).expect("removing what nothing reads");
        }
    }
    let is_blob = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "blob");
    assert!(files_below(&fixture).iter().any(is_blob), "no blob file");
}

/// Writes the revisions before `COMPACTED`, which include the blobs of `OLD_BLOBS`.
fn write_compacted_revisions(cluster: &mut Cluster) {
    let rpc = cluster.rpc(0);
    let mut puts = vec![request::put("b", "1").into_op()];
    puts.extend(OLD_BLOBS.map(|key| request::put(key, old_blob(key)).into_op()));
    rpc.txn(request::txn(puts)).expect("a txn");
    rpc.put(b"c", b"1").expect("a put");
    rpc.put(b"a", b"2").expect("a put");
    // A restart empties the back-reference window, so the compaction need not keep these events.
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.restart_ready(0);
}

/// Writes a different value of about 20 kB to each of `keys`, which the leader compresses.
fn put_compressed(rpc: &Rpc, keys: &[&str], text: &str) {
    for (number, key) in keys.iter().enumerate() {
        let value = format!("{number} {text}\n").repeat(1000);
        rpc.put(key.as_bytes(), value.as_bytes()).expect("a put");
    }
}
