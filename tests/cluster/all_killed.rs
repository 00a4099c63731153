//! Kills all three members simultaneously under load and restarts them. Acknowledged writes must survive, the members'
//! states must be equal, and no read may return an older revision than the client was entitled to see.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use testkit::{
    Cluster, Kind,
    load::{
        Outcome, Read, Readers, Write, Writers, assert_dense, assert_final_state, assert_hashes_equal, history, judge,
    },
    rpc::Rpc,
};

const WRITERS: usize = 32;
const ROUNDS: usize = 5;
/// Minimum duration of the load before each kill.
const LOADED_FOR: Duration = Duration::from_millis(800);
/// Number of sequential reads to wait for after `LOADED_FOR`. They extend the load on a slow machine, so that enough
/// requests are recorded there too.
const LOADED_FOR_READS: usize = 30;

#[test]
fn killing_all_members_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let urls = cluster.client_urls();
    let writers = Writers::start(&urls, WRITERS);
    let readers = Readers::start(&urls);
    let mut served_again = Vec::new();
    for _ in 0..ROUNDS {
        let_load_run(&urls[0]);
        kill_all(&mut cluster);
        let began = Instant::now();
        (0..3).for_each(|i| cluster.restart(i));
        cluster
            .await_ready(Duration::from_mins(1))
            .expect("all members serve again");
        served_again.push(began.elapsed());
    }
    let_load_run(&urls[0]);
    let writes = writers.stop();
    let reads = readers.stop();
    println!("from the start of three killed members until all serve: {served_again:?}");

    let header = Rpc::connect(&urls[0]).get(b"\0").expect("a read").header;
    let last = header.expect("a header").revision;
    for url in &urls {
        let events = history(url, 2, last);
        assert_dense(&events, 2, last, &format!("the history of {url}"));
        let tally = judge(&writes, &events);
        println!("{url}: {tally:?}, revision {last}");
        assert!(
            tally.acked > ROUNDS * WRITERS,
            "too little load to prove anything: {tally:?}"
        );
        assert_final_state(&Rpc::connect(url), &events);
    }
    assert_hashes_equal(&urls, last);
    check_reads(&writes, &reads);
}

fn let_load_run(url: &str) {
    std::thread::sleep(LOADED_FOR);
    let rpc = Rpc::connect(url);
    for _ in 0..LOADED_FOR_READS {
        // The read only serves as a delay, so its result is ignored.
        let _outcome = rpc.get(b"\0");
    }
}

/// Sends SIGKILL to all members before reaping any of them.
fn kill_all(cluster: &mut Cluster) {
    (0..3).for_each(|i| cluster.member(i).signal(Signal::KILL));
    (0..3).for_each(|i| cluster.kill(i));
}

/// Checks that a linearizable read is at least as recent as every earlier response from any member, and that a
/// serializable read is at least as recent as every earlier response from its own member.
fn check_reads(writes: &[Write], reads: &[Read]) {
    let acks: Vec<(Instant, usize, i64)> = writes
        .iter()
        .filter_map(|write| match write.outcome {
            Outcome::Acked(revision) => Some((write.ended, write.member, revision)),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        })
        .collect();
    let linearizable = reads.iter().filter(|read| !read.is_serializable);
    let returned_by_any = linearizable
        .clone()
        .filter_map(returned_revision)
        .chain(acks.iter().copied());
    let checked = assert_not_older(linearizable, returned_by_any.collect());
    println!("linearizable reads: {checked}");
    assert!(checked > 100, "too few linearizable reads to prove anything");
    for member in 0..3 {
        let own = reads.iter().filter(|read| read.member == member);
        let returned_here = own
            .clone()
            .filter_map(returned_revision)
            .chain(acks.iter().copied().filter(|ack| ack.1 == member));
        let checked = assert_not_older(own, returned_here.collect());
        println!("reads of member {member}, serializable ones included: {checked}");
        assert!(checked > 100, "too few reads of member {member} to prove anything");
    }
    let failed = reads.iter().filter(|read| read.revision.is_err()).count();
    let waited = reads
        .iter()
        .filter(|read| read.revision.is_ok())
        .map(|read| read.ended - read.sent)
        .max();
    println!("reads that failed: {failed}; the longest wait of an answered one: {waited:?}");
}

fn returned_revision(read: &Read) -> Option<(Instant, usize, i64)> {
    Some((read.ended, read.member, *read.revision.as_ref().ok()?))
}

/// Asserts that each successful read is at least as recent as every revision in `returned` that was returned before the
/// read was sent. Returns the number of reads checked.
fn assert_not_older<'a>(reads: impl Iterator<Item = &'a Read>, mut returned: Vec<(Instant, usize, i64)>) -> usize {
    returned.sort_unstable();
    let mut largest = 0;
    for (.., revision) in &mut returned {
        largest = largest.max(*revision);
        *revision = largest;
    }
    let mut checked = 0;
    for read in reads {
        let Ok(revision) = &read.revision else { continue };
        let before = returned.partition_point(|(at, ..)| *at < read.sent);
        let known = before.checked_sub(1).map_or(0, |i| returned[i].2);
        assert!(
            *revision >= known,
            "stale read: {read:?}, but revision {known} was returned earlier"
        );
        checked += 1;
    }
    checked
}

#[test]
fn member_killed_while_idle_restarts_at_the_latest_revision_without_a_quorum() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let put = cluster.rpc(0).put(b"key", b"value").unwrap();
    // The commit index is written to disk after a delay, and that write cannot be observed from here. Sleep for 10
    // times the delay.
    std::thread::sleep(Duration::from_secs(2));
    for i in 0..3 {
        cluster.kill(i);
    }
    for i in 0..3 {
        cluster.restart(i);
        let began = std::time::Instant::now();
        let status = loop {
            match cluster.rpc(i).status() {
                Ok(status) => break status,
                Err(error) => assert!(began.elapsed() < Duration::from_mins(1), "{error}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        assert_eq!(status.header.unwrap().revision, put.header.unwrap().revision);
        cluster.kill(i);
    }
}
