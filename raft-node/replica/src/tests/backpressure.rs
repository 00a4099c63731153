//! Tests that a full queue delays writes, and that they continue when it drains.

use super::*;

const WRITE_BYTES: usize = 200 << 10;
const WRITES: u64 = 30;

/// Creates a cluster with the queues of a 64 MiB memory budget, applies `stall` and proposes 6 MB of writes.
fn flooded(stall: impl Fn(&mut Trio)) -> Trio {
    let mut trio = Trio::led_with(|id| ReplicaConfig {
        queue_bytes: QueueBytes::for_requests(8 << 20),
        ..config(id)
    });
    stall(&mut trio);
    for waiter in 0..WRITES {
        trio.propose(1, put_noise(WRITE_BYTES), waiter);
        trio.settle();
    }
    trio
}

fn assert_drains(mut trio: Trio) {
    for id in IDS {
        (trio.peer(id).hangs, trio.peer(id).apply_stalls) = (false, false);
        trio.turn(id);
    }
    trio.run_all(S);
    assert_eq!(trio.versions(), [WRITES as i64; 3]);
    assert_eq!(trio.written.len() as u64, WRITES);
}

#[test]
fn stalled_apply_bounds_unapplied_entries_on_leader_and_follower() {
    for id in [1, 2] {
        let mut trio = flooded(|trio| trio.peer(id).apply_stalls = true);
        let bytes = trio.status(id).unapplied_bytes;
        assert!(bytes <= (4 << 20) + 2 * WRITE_BYTES, "member {id} holds {bytes} bytes");
        assert_drains(trio);
    }
}

#[test]
fn stalled_quorum_bounds_uncommitted_entries() {
    let mut trio = flooded(|trio| (trio.peer(2).hangs, trio.peer(3).hangs) = (true, true));
    let status = trio.status(1);
    assert_eq!(status.last_index - status.committed, 11);
    assert!(
        !trio.peer(1).replica.idle().applied,
        "the waiting writes need a step after the next apply"
    );
    assert_drains(trio);
}

#[test]
fn leader_with_a_stalled_and_full_apply_queue_transfers_leadership() {
    let mut trio = flooded(|trio| trio.peer(1).apply_stalls = true);
    trio.run_all(2 * S);
    assert_eq!(trio.status(1).departure, Some(Departure::StalledApply));
    assert_eq!(trio.versions()[1..], [WRITES as i64; 2]);
    assert_drains(trio);
}

#[test]
fn process_pause_does_not_count_as_an_apply_stall() {
    let mut trio = flooded(|trio| trio.peer(1).apply_stalls = true);
    trio.run_until(trio.now + S / 10);
    trio.now += 2 * S;
    let now = trio.now;
    let frames = trio.peer(1).replica.step(now, []).frames.into_iter();
    trio.wire.extend(frames.map(|outgoing| Sent::new(1, outgoing)));
    trio.run_until(trio.now + S / 10);
    assert_eq!((trio.status(1).role, trio.status(1).departure), (Role::Leader, None));
    trio.run_until(trio.now + S);
    assert_eq!(trio.status(1).departure, Some(Departure::StalledApply));
}

#[test]
fn apply_stall_on_all_members_causes_no_transfer() {
    let mut trio = flooded(|trio| {
        for id in IDS {
            trio.peer(id).apply_stalls = true;
        }
    });
    let term = trio.status(1).term;
    trio.run_all(20 * S);
    assert_eq!(trio.status(1).term, term);
    assert_ne!(trio.status(1).leader, None);
}

#[test]
fn follower_forwards_many_small_writes_concurrently_but_few_large_ones() {
    for (bytes, forwarded) in [(10, 32), (100 << 10, 3), (1 << 20, 2)] {
        let mut trio = Trio::led();
        for waiter in 0..40 {
            trio.propose(2, put(&"x".repeat(bytes)), waiter);
        }
        assert_eq!(trio.status(2).proposals_waiting, 40 - forwarded, "{bytes} bytes");
    }
}

#[test]
fn forwarded_write_completes_while_the_next_batch_is_delayed() {
    let mut trio = Trio::led();
    // The writes queue behind an fsync, and form a batch that is large enough to enable the delay.
    trio.peer(1).hangs = true;
    for waiter in 0..10 {
        trio.propose(2, put("batched"), waiter);
        trio.settle();
    }
    trio.peer(1).hangs = false;
    trio.turn(1);
    trio.propose(1, put("delayed"), 10);
    trio.settle();
    assert_eq!((trio.written.len(), trio.status(1).proposals_waiting), (10, 1));
}
