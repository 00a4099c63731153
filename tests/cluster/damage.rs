//! Corrupts every kind of live file in a data directory with bit flips and truncations at several offsets.
//!
//! The member must either refuse to start, start with all its data, or exit when it first reads the corrupt data.
//! Errors must name the file. The member never serves wrong data, and the other members keep serving. `log_damage.rs`
//! tests the Raft log alone at many more offsets.

pub mod refused_start;

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use host::data_dir::state_directory::{StateDirectory, active_line};
use proto::etcdserverpb::{LeaseGrantRequest, RequestOp};
use replica::log::{
    InstallIntent, Log as _,
    rocks::{RocksLog, wal},
};
use testkit::{
    Cluster, Kind,
    files::{self, Fault, Started, copy_tree, damage, files_below, flip_bit, metric, replace_tree, start},
    request::{self, IntoOp, RangeExt},
    rpc::Rpc,
    wait::Wait,
};

const STOPS_WITHIN: Duration = Duration::from_secs(10);
/// Time limit for the process to exit after it has read corrupt data.
const ENDS_WITHIN: Duration = Duration::from_secs(10);
/// Time allowed for the checksum scrub to finish once it has started. It reads a few megabytes, possibly on a loaded
/// machine.
const SCRUB_SLACK: Duration = Duration::from_secs(20);
/// Number of keys, enough to fill many blocks in each SST.
const KEYS: usize = 6_000;
const KEYS_PER_TXN: usize = 100;

/// Everything that a client can read of a member's state.
#[derive(Debug, PartialEq)]
struct Answers {
    now: (i64, i64, Vec<(Vec<u8>, Vec<u8>, i64)>),
    before: (i64, Vec<(Vec<u8>, Vec<u8>, i64)>),
    hash: u32,
    leases: Vec<i64>,
}

fn range(rpc: &Rpc, revision: i64) -> Result<(i64, i64, Vec<(Vec<u8>, Vec<u8>, i64)>), tonic::Status> {
    let reply = rpc.range(request::get_all().revision(revision))?;
    let kvs = reply
        .kvs
        .iter()
        .map(|kv| (kv.key.to_vec(), kv.value.to_vec(), kv.mod_revision))
        .collect();
    Ok((reply.header.map_or(0, |header| header.revision), reply.count, kvs))
}

fn answers(rpc: &Rpc, old: i64) -> Result<Answers, tonic::Status> {
    let now = range(rpc, 0)?;
    let before = range(rpc, old)?;
    let hash = rpc.hash_kv(0)?.hash;
    let leases = rpc.lease_leases()?;
    let mut leases: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    Ok(Answers {
        now,
        before: (before.1, before.2),
        hash,
        leases,
    })
}

fn put_op(i: usize, generation: usize) -> RequestOp {
    // Use values that compress poorly, so that the SSTs have many blocks.
    let value: String = (0..4)
        .map(|part| format!("{:016x}", replica::mix((i * 4 + part + generation * 99_991) as u64)))
        .collect();
    request::put(format!("key-{i:06}"), value).into_op()
}

/// Writes two versions of each key, deletes some, compacts and grants a lease. Returns a historical revision to read.
fn fill(rpc: &Rpc) -> i64 {
    let mut old = 0;
    for generation in 0..2 {
        for first in (0..KEYS).step_by(KEYS_PER_TXN) {
            let success = (first..first + KEYS_PER_TXN).map(|i| put_op(i, generation)).collect();
            let reply = rpc.txn(request::txn(success)).expect("a write");
            if generation == 0 || first == 0 {
                old = reply.header.map_or(0, |header| header.revision);
            }
        }
    }
    let delete = request::delete_range("key-000100", "key-000200");
    let compaction = request::compact(old / 2);
    let grant = LeaseGrantRequest { ttl: 1_000_000, id: 77 };
    rpc.delete_range(delete).expect("a delete");
    rpc.compact(compaction).expect("a compaction");
    rpc.lease_grant(grant).expect("a lease");
    old
}

/// Starts a cluster, writes data into the SSTs and WALs of both RocksDB databases (Raft log and key-value state), and
/// stops one follower cleanly. Returns the cluster, the index of that follower, and a historical revision to read.
fn cluster_with_one_stopped() -> (Cluster, usize, i64) {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(Duration::from_secs(20));
    let old = fill(&cluster.rpc(leader));
    let stopped = (leader + 1) % 3;
    assert!(cluster.stop(stopped, STOPS_WITHIN).success());
    write_to_wal(&mut cluster, stopped);
    (cluster, stopped, old)
}

/// Runs the stopped member `i` for some writes, and returns the live bytes in the WAL of its Raft log. The start flushes
/// the earlier WAL to SSTs.
fn write_to_wal(cluster: &mut Cluster, i: usize) -> u64 {
    // A member switches to its preallocated WAL about a second after the start. If that follows the writes, none is left.
    for _ in 0..5 {
        cluster.restart_ready(i);
        let rpc = cluster.rpc(i);
        for key in 0..50 {
            rpc.put(format!("late-{key}").as_bytes(), b"in the write-ahead log")
                .expect("a write");
        }
        assert!(cluster.stop(i, STOPS_WITHIN).success());
        let last = wal::last(&cluster.member(i).data_dir.join("raft")).unwrap();
        let length = wal::tail(&last.expect("a WAL")).unwrap().end;
        if length > 0 {
            return length;
        }
    }
    panic!("the writes never stayed in the WAL");
}

/// Returns the number of live bytes in `file`, which is relative to `base`. Returns 0 for an obsolete WAL file that
/// RocksDB keeps only for reuse.
fn used_bytes(base: &Path, file: &Path) -> u64 {
    let path = base.join(file);
    if path.extension().is_none_or(|extension| extension != "log") {
        return fs::metadata(&path).map_or(0, |meta| meta.len());
    }
    let is_last = wal::last(path.parent().expect("its directory")).is_ok_and(|last| last.as_ref() == Some(&path));
    wal::tail(&path).map_or(0, |tail| if is_last { tail.end } else { 0 })
}

/// Returns the kind of `file`, such as `raft/SST`, or `None` if corrupting it cannot have an effect. The test corrupts
/// only the largest file of each kind.
fn kind_of(file: &Path) -> Option<String> {
    let parts: Vec<_> = file.iter().map(|part| part.to_string_lossy().into_owned()).collect();
    let name = parts.last()?;
    let place = if parts.len() == 1 { "" } else { parts[0].as_str() };
    let kind = if name == "LOCK" || name.starts_with("LOG") {
        // These files are never read.
        return None;
    } else if name.starts_with("MANIFEST-") {
        "MANIFEST"
    } else if name.starts_with("OPTIONS-") {
        "OPTIONS"
    } else if name.ends_with(".log") {
        "write-ahead log"
    } else if name.ends_with(".sst") {
        "SST"
    } else {
        name.as_str()
    };
    Some(format!("{place}/{kind}"))
}

fn faults(kind: &str, length: u64) -> Vec<Fault> {
    let mut faults: Vec<Fault> = [0, length / 3, length / 2, length - 1].map(Fault::Flip).to_vec();
    if kind.ends_with("SST") {
        // Also corrupt the footer, the index before it and the first data block.
        faults.extend([length - 20, length - 45, length - 200, 40].map(Fault::Flip));
    }
    faults.extend([0, length / 2, length - 1].map(Fault::Truncate));
    faults
}

/// Outcome of starting a member with a corrupt file.
enum Outcome {
    Refused,
    Everything,
    StoppedAtRead,
}

fn fate(cluster: &mut Cluster, i: usize, old: i64, named: &[String], what: &str) -> Outcome {
    let from = cluster.member(i).log_text().len();
    let names_file = |said: &str| {
        let named = named.iter().any(|name| said.contains(name.as_str()));
        assert!(named, "{what}: none of {named:?} is named in:\n{said}");
        assert!(
            !said.contains("panicked at") || said.contains("Corruption") || said.contains("corrupt"),
            "{what}: {said}"
        );
    };
    if let Started::Refused(said) = start(cluster.member_mut(i)) {
        names_file(&said);
        return Outcome::Refused;
    }
    let leader = cluster.await_leader(Duration::from_secs(20));
    let expected = answers(&cluster.rpc(leader), old).expect("the others serve");
    match answers(&cluster.rpc(i), old) {
        Ok(found) => {
            assert!(found == expected, "{what}: the member's data differs from the leader's");
            Outcome::Everything
        }
        Err(status) => {
            let exit = format!("{what}: the member exits after a read failed with {status:?}");
            let has_exited = || cluster.member_mut(i).exited().is_some();
            Wait::up_to(ENDS_WITHIN).every_ms(20).until(&exit, has_exited);
            names_file(&files::log_from(cluster.member(i), from));
            Outcome::StoppedAtRead
        }
    }
}

fn stop_cleanly(cluster: &mut Cluster, victim: usize, what: &str) {
    let status = cluster.stop(victim, STOPS_WITHIN);
    let log = cluster.member(victim).log_tail();
    assert!(status.success(), "{what}: no clean stop but {status}:\n{log}");
}

#[test]
fn member_with_corrupt_file_reports_it_or_serves_correct_data() {
    let (mut cluster, victim, old) = cluster_with_one_stopped();
    let root = cluster.member(victim).data_dir.clone();
    let base = cluster.directory().join("base");
    copy_tree(&root, &base);
    let mut largest: BTreeMap<String, (u64, PathBuf)> = BTreeMap::new();
    for file in files_below(&base) {
        let length = used_bytes(&base, &file);
        println!("{} {length}", file.display());
        if let Some(kind) = kind_of(&file).filter(|_| length > 0) {
            let slot = largest.entry(kind).or_default();
            if length >= slot.0 {
                *slot = (length, file);
            }
        }
    }
    let mut table: BTreeMap<String, [usize; 3]> = BTreeMap::new();
    for kind in largest.keys().cloned().collect::<Vec<_>>() {
        let mut length = largest[&kind].0;
        if kind == "raft/write-ahead log" {
            // Earlier starts flushed the WAL to SSTs, so write to it again.
            replace_tree(&base, &root);
            length = write_to_wal(&mut cluster, victim);
            replace_tree(&root, &base);
        }
        for fault in faults(&kind, length) {
            // A clean stop may have renamed files, so find the largest file of this kind again.
            let candidates = files_below(&base)
                .into_iter()
                .filter(|file| kind_of(file).as_ref() == Some(&kind));
            let file = candidates.max_by_key(|file| used_bytes(&base, file));
            let file = file.expect("a file of this kind");
            let found = used_bytes(&base, &file);
            let fault = match fault {
                Fault::Flip(at) if at >= found => continue,
                Fault::Truncate(to) if to >= found => continue,
                fault => fault,
            };
            replace_tree(&base, &root);
            damage(&root.join(&file), fault);
            let name = file.file_name().expect("a file").to_string_lossy().into_owned();
            let what = format!("{} {fault:?} of {found}", file.display());
            let counts = table.entry(kind.clone()).or_default();
            let began = Instant::now();
            let fate = fate(&mut cluster, victim, old, &[name], &what);
            let text = match fate {
                Outcome::Refused => {
                    counts[0] += 1;
                    "refused"
                }
                Outcome::Everything => {
                    // Use the member's current files as the new base. Restoring the old base would make the member
                    // forget entries that it has just acknowledged to its peers.
                    stop_cleanly(&mut cluster, victim, &what);
                    replace_tree(&root, &base);
                    counts[1] += 1;
                    "everything"
                }
                Outcome::StoppedAtRead => {
                    let Fault::Flip(at) = fault else {
                        panic!("{what}: a truncated SST was opened")
                    };
                    flip_bit(&root.join(&file), at);
                    assert!(
                        matches!(start(cluster.member_mut(victim)), Started::Serves),
                        "{what}: the member does not start after the repair"
                    );
                    stop_cleanly(&mut cluster, victim, &what);
                    replace_tree(&root, &base);
                    counts[2] += 1;
                    "stopped at a read"
                }
            };
            println!("{what}: {text} ({:?})", began.elapsed());
            let other = (victim + 1) % 3;
            cluster
                .rpc(other)
                .get(b"key-000001")
                .expect("the other members keep serving");
        }
    }
    println!(
        "{:<28} refused  came up with everything  stopped at the first read",
        "kind of file"
    );
    for (kind, [refused, everything, read]) in &table {
        println!("{kind:<28} {refused:>7} {everything:>24} {read:>26}");
    }
    for kind in [
        "raft/write-ahead log",
        "raft/MANIFEST",
        "raft/CURRENT",
        "raft/SST",
        "kv/MANIFEST",
        "kv/CURRENT",
        "kv/SST",
        "/FORMAT",
        "/PEERS",
        "raft/MARK",
    ] {
        let [refused, _, read] = table.get(kind).copied().unwrap_or_else(|| panic!("no {kind} was live"));
        assert!(refused + read > 0, "damage to {kind} was never noticed");
    }
    // With intact files, the member catches up on the writes that it missed.
    let leader = cluster.await_leader(Duration::from_secs(20));
    cluster
        .rpc(leader)
        .put(b"without it", b"v")
        .expect("the other members keep serving");
    replace_tree(&base, &root);
    assert!(matches!(start(cluster.member_mut(victim)), Started::Serves));
    let expected = answers(&cluster.rpc(leader), old).expect("the leader serves");
    assert!(answers(&cluster.rpc(victim), old).expect("it serves") == expected);
}

#[test]
fn member_refuses_to_start_and_keeps_its_data_if_kv_active_file_is_corrupt_or_missing() {
    let (mut cluster, victim, old) = cluster_with_one_stopped();
    let kv = cluster.member(victim).data_dir.join("kv");
    // Rename the directory as if a snapshot at index 5, term 2 had been installed.
    fs::rename(kv.join("state-0"), kv.join("state-5-2")).expect("renaming the state");
    let good = active_line("state-5-2");
    let length = good.len() as u64;
    for fault in [
        Fault::Flip(0),
        Fault::Flip(6),
        Fault::Flip(8),
        Fault::Flip(length - 1),
        Fault::Truncate(0),
        Fault::Truncate(length / 2),
        Fault::Truncate(length - 1),
    ] {
        fs::write(kv.join("ACTIVE"), &good).expect("writing ACTIVE");
        damage(&kv.join("ACTIVE"), fault);
        let Started::Refused(said) = start(cluster.member_mut(victim)) else {
            panic!("{fault:?} of ACTIVE went unnoticed")
        };
        assert!(
            said.contains("ACTIVE") && said.contains("is damaged"),
            "{fault:?}: {said}"
        );
        assert!(
            kv.join("state-5-2").join("CURRENT").exists(),
            "{fault:?} of ACTIVE caused the state to be deleted"
        );
    }
    fs::remove_file(kv.join("ACTIVE")).expect("removing ACTIVE");
    let Started::Refused(said) = start(cluster.member_mut(victim)) else {
        panic!("a lost ACTIVE went unnoticed")
    };
    assert!(said.contains("ACTIVE"), "{said}");
    fs::write(kv.join("ACTIVE"), &good).expect("writing ACTIVE");
    assert!(matches!(start(cluster.member_mut(victim)), Started::Serves));
    let leader = cluster.await_leader(Duration::from_secs(20));
    let expected = answers(&cluster.rpc(leader), old).expect("the leader serves");
    assert!(answers(&cluster.rpc(victim), old).expect("it serves") == expected);
}

#[test]
fn interrupted_snapshot_installation_completes_on_restart() {
    for was_switched in [false, true] {
        let (mut cluster, victim, old) = cluster_with_one_stopped();
        let root = cluster.member(victim).data_dir.clone();
        // Stage a copy of the member's own state as a snapshot at its last log entry.
        let mut log = RocksLog::open(&root.join("raft")).expect("the log of a stopped member");
        let last = log.recovered().last;
        let directory = StateDirectory::name_of(last);
        copy_tree(&root.join("kv/state-0"), &root.join("kv").join(&directory));
        log.set_install_intent(Some(InstallIntent {
            index: last.index,
            term: last.term,
            directory: directory.clone(),
        }));
        drop(log);
        if was_switched {
            fs::write(root.join("kv/ACTIVE"), active_line(&directory)).expect("switching");
        }
        let from = cluster.member(victim).log_text().len();
        let started = start(cluster.member_mut(victim));
        assert!(
            matches!(started, Started::Serves),
            "switched {was_switched}: {started:?}"
        );
        let said = files::log_from(cluster.member(victim), from);
        assert!(said.contains("finishing the installation of a snapshot"), "{said}");
        let leader = cluster.await_leader(Duration::from_secs(20));
        let expected = answers(&cluster.rpc(leader), old).expect("the leader serves");
        assert!(answers(&cluster.rpc(victim), old).expect("it serves") == expected);
        cluster.rpc(victim).put(b"after", b"v").expect("it goes on");
        assert!(cluster.stop(victim, STOPS_WITHIN).success());
        cluster.restart_ready(victim);
        assert!(
            !root.join("kv/state-0").exists(),
            "the previous state directory was not removed"
        );
    }
}

#[test]
fn background_scrub_stops_member_on_corrupt_sst_block_that_no_client_reads() {
    let (mut cluster, victim, _) = cluster_with_one_stopped();
    assert!(matches!(start(cluster.member_mut(victim)), Started::Serves));
    let began = Instant::now();
    let from = cluster.member(victim).log_text().len();
    let state = cluster.member(victim).data_dir.join("kv/state-0");
    let tables = files_below(&state)
        .into_iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "sst"));
    let size = |file: &PathBuf| fs::metadata(state.join(file)).map_or(0, |meta| meta.len());
    let table = tables.max_by_key(size).expect("a table of the state");
    flip_bit(&state.join(&table), size(&table) / 2);
    // No client reads the block, so only the scrub can find it.
    let exit = cluster
        .member_mut(victim)
        .await_exit(raft_node::limits::SCRUB_AFTER + SCRUB_SLACK);
    let said = files::log_from(cluster.member(victim), from);
    assert!(
        !exit.success() && said.contains("a file is damaged") && said.contains(&*table.to_string_lossy()),
        "{exit}: {said}"
    );
    println!("{} was found damaged after {:?}", table.display(), began.elapsed());
    for other in (0..3).filter(|i| *i != victim) {
        cluster
            .rpc(other)
            .put(b"after", b"v")
            .expect("the other members keep serving");
    }
}

#[test]
fn startup_truncates_torn_wal_tail_and_reports_it_in_metrics() {
    let (mut cluster, victim, old) = cluster_with_one_stopped();
    let raft = cluster.member(victim).data_dir.join("raft");
    let newest = wal::last(&raft).expect("its files").expect("a write-ahead log");
    let end = wal::tail(&newest).expect("its records").end;
    // Simulate a 100-byte record torn by a power failure: the header is intact, the payload is not.
    let number: u32 = newest
        .file_stem()
        .and_then(|stem| stem.to_str()?.parse().ok())
        .expect("its number");
    let mut torn = vec![0xde, 0xad, 0xbe, 0xef, 100, 0, 5];
    torn.extend(number.to_le_bytes());
    torn.extend([7; 100]);
    let file = fs::OpenOptions::new()
        .write(true)
        .open(newest)
        .expect("the write-ahead log");
    file.write_all_at(&torn, end).expect("a torn record");
    drop(file);
    let from = cluster.member(victim).log_text().len();
    assert!(matches!(start(cluster.member_mut(victim)), Started::Serves));
    let (code, page) = cluster.http(victim, "/metrics").expect("its metrics");
    assert_eq!(code, 200);
    let cut = metric(&page, "dipper_torn_tail_cut_bytes");
    assert!(cut.is_some_and(|bytes| bytes > 0.0), "not counted: {cut:?}");
    let said = files::log_from(cluster.member(victim), from);
    assert!(said.contains("discarded a torn write at the end of the log"), "{said}");
    let leader = cluster.await_leader(Duration::from_secs(20));
    let expected = answers(&cluster.rpc(leader), old).expect("the leader serves");
    assert!(answers(&cluster.rpc(victim), old).expect("it serves") == expected);
    // The truncation is durable: the next start finds no torn tail.
    assert!(cluster.stop(victim, STOPS_WITHIN).success());
    cluster.restart_ready(victim);
    let page = cluster.metrics(victim);
    assert_eq!(metric(&page, "dipper_torn_tail_cut_bytes"), Some(0.0));
    let mut log = String::new();
    fs::File::open(&cluster.member(victim).log)
        .and_then(|mut file| file.read_to_string(&mut log))
        .expect("its log");
    assert!(!log.contains("panicked"), "{log}");
}
