//! Kills and restarts the leader repeatedly under 64 writers. No acknowledged write is lost, changed or applied twice,
//! watches miss no event, and writes resume within 1 s.

use std::time::{Duration, Instant};

use testkit::{
    Cluster, Kind,
    load::{
        Outcome, Watcher, Write, Writers, assert_dense, assert_final_state, assert_hashes_equal, distribution, history,
        judge, longest_silence, median,
    },
    rpc::Rpc,
};

const WRITERS: usize = 64;
/// Upper limit for the median time without acknowledged writes after the leader is killed.
const GAP_MEDIAN_MAX: Duration = Duration::from_millis(300);
const GAP_MAX: Duration = Duration::from_secs(1);
/// Window after a kill in which write outages are measured. Longer than any election.
const WATCHED_AFTER_KILL: Duration = Duration::from_millis(1500);
/// Duration of the load between a recovery and the next kill.
const BETWEEN_KILLS: Duration = Duration::from_millis(500);

struct Kill {
    at: Instant,
    leader: usize,
    until: Instant,
}

#[test]
fn leader_failover_keeps_acknowledged_writes() {
    check_failovers(3);
}

#[test]
#[ignore = "make test-faults, alone: long run that asserts latency"]
fn twenty_leader_failovers_lose_no_writes_and_recover_within_a_second() {
    let (writes, kills) = check_failovers(20);
    check_gaps(&writes, &kills);
}

/// Kills the leader `count` times under load, and checks the history, the final state and the watches.
fn check_failovers(count: usize) -> (Vec<Write>, Vec<Kill>) {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let urls = cluster.client_urls();
    let watchers: Vec<Watcher> = urls.iter().map(|url| Watcher::start(url, 2)).collect();
    let writers = Writers::start(&urls, WRITERS);
    std::thread::sleep(BETWEEN_KILLS);

    let mut kills = Vec::new();
    for _ in 0..count {
        kills.push(kill_the_leader(&mut cluster));
    }
    let writes = writers.stop();

    let last = Rpc::connect(&urls[0])
        .get(b"\0")
        .expect("a read after the last kill")
        .header
        .expect("a header")
        .revision;
    let events = history(&urls[1], 2, last);
    assert_dense(&events, 2, last, "the history");
    let tally = judge(&writes, &events);
    println!("{tally:?}, revision {last}");
    assert!(
        tally.acked > count * WRITERS,
        "too little load to prove anything: {tally:?}"
    );
    for url in &urls {
        assert_final_state(&Rpc::connect(url), &events);
    }
    assert_hashes_equal(&urls, last);

    for (member, watcher) in watchers.into_iter().enumerate() {
        watcher.await_revision(last, Duration::from_secs(20));
        let log = watcher.stop();
        assert_dense(&log.events, 2, last, &format!("the watcher of member {member}"));
        assert_eq!(
            log.events, events,
            "the events of the watcher on member {member} differ from the history"
        );
        for (at, why) in &log.breaks {
            let is_its_own_kill = kills
                .iter()
                .any(|k| k.leader == member && k.at <= *at && *at <= k.until);
            assert!(
                is_its_own_kill,
                "the watch on member {member} broke while the member was running: {why}"
            );
        }
    }
    (writes, kills)
}

/// Kills the leader, keeps it down for a while, restarts it and waits until it serves.
fn kill_the_leader(cluster: &mut Cluster) -> Kill {
    let leader = cluster.await_leader(Duration::from_secs(10));
    let at = Instant::now();
    cluster.kill(leader);
    std::thread::sleep(WATCHED_AFTER_KILL);
    cluster.restart_ready(leader);
    let until = Instant::now();
    std::thread::sleep(BETWEEN_KILLS);
    Kill { at, leader, until }
}

/// Asserts that the write outages are within `GAP_MEDIAN_MAX` and `GAP_MAX`. The outage of a kill is the longest time
/// that either surviving member went without acknowledging a write.
fn check_gaps(writes: &[Write], kills: &[Kill]) {
    let mut worst = Vec::new();
    for kill in kills {
        let until = kill.at + WATCHED_AFTER_KILL;
        let survivors = (0..3).filter(|member| *member != kill.leader);
        let gaps: Vec<Duration> = survivors
            .map(|member| longest_silence(writes, member, kill.at, until))
            .collect();
        worst.push(*gaps.iter().max().expect("two survivors"));
    }
    println!("{}", distribution("write gap after kill -9 of the leader", &worst));
    let acked = writes
        .iter()
        .filter(|write| matches!(write.outcome, Outcome::Acked(_)))
        .count();
    let on_survivors = writes
        .iter()
        .filter(|write| matches!(write.outcome, Outcome::Unknown(_)))
        .filter(|write| {
            !kills
                .iter()
                .any(|kill| kill.leader == write.member && kill.at <= write.ended && write.ended <= kill.until)
        })
        .count();
    println!("unknown outcomes on members that lived: {on_survivors}");
    println!("{acked} acknowledged writes over {} kills", kills.len());
    assert!(
        median(&worst) <= GAP_MEDIAN_MAX,
        "the median write gap is {:?}",
        median(&worst)
    );
    let max = worst.iter().max().expect("twenty kills");
    assert!(*max <= GAP_MAX, "the longest write gap is {max:?}");
}
