//! Tests that large values take little space in the log: they are compressed, and truncated once all members have them.

use proto::COMPRESSION_FROM;

use super::*;

#[test]
fn leader_compresses_large_values() {
    let value = "x".repeat(100_000);
    for through in [1, 2] {
        let mut trio = Trio::led();
        trio.peer(3).apply_stalls = true;
        trio.propose(through, put(&value), 1);
        trio.run_until(trio.now + S / 2);
        assert!(matches!(trio.outcome(1), Some(Ok(_))));

        let data = trio.peer(3).unapplied.back().unwrap().entry.data.clone();
        assert!(data.len() < 1_000, "through member {through}");
        assert_eq!(CommandBatch::decode(data).unwrap().version, COMPRESSION_FROM);
        trio.peer(3).apply_stalls = false;
        trio.turn(3);
        let request = RangeRequest {
            key: Bytes::from_static(b"k"),
            ..RangeRequest::default()
        };
        for id in IDS {
            let found = trio.peer(id).store.view().range(&request).unwrap();
            assert!(found.kvs[0].value == value, "member {id}");
        }
    }
}

#[test]
fn entries_that_all_members_have_are_truncated_once_they_are_flushed() {
    let mut trio = Trio::led();
    let last = write_and_wait(&mut trio, |_| true);
    assert_eq!(IDS.map(|id| trio.status(id).truncated), [0; 3]);
    for id in [2, 1] {
        trio.ask(id, Input::Flushed { applied: last });
        trio.run_until(trio.now + 3 * S);
        assert_eq!(trio.status(id).truncated, last.index, "member {id}");
    }
    assert_eq!(trio.status(3).truncated, 0);
}

#[test]
fn flushed_entries_are_kept_while_a_member_is_down() {
    let mut trio = Trio::led();
    let is_up = |sent: &Sent| sent.to != 3 && sent.from != 3;
    let last = write_and_wait(&mut trio, is_up);
    for id in [1, 2] {
        trio.ask(id, Input::Flushed { applied: last });
    }
    wait(&mut trio, is_up);
    let held = trio.status(3).last_index;
    assert!(held < last.index && trio.status(1).truncated <= held && trio.status(2).truncated <= held);

    // The test makes no snapshot, so member 3 catches up from the log.
    trio.run_until(trio.now + 10 * S);
    assert_eq!(trio.status(3).last_index, last.index);
    // Each truncation removes a minimum size, so the last entries may remain.
    assert!(trio.status(1).truncated > held && trio.status(2).truncated > held);
}

/// Commits more bytes than one truncation needs, but fewer than a follower keeps. Returns the last entry.
fn write_and_wait(trio: &mut Trio, passes: impl Fn(&Sent) -> bool) -> EntryId {
    for waiter in 0..8 {
        trio.propose(1, put_noise(1 << 20), waiter);
        trio.settle_if(&passes);
    }
    wait(trio, passes);
    assert_eq!(trio.versions()[..2], [8; 2]);
    trio.peer(1).replica.raft().log().last()
}

/// Runs the leader for 3 s, and delivers the frames for which `passes` is true.
fn wait(trio: &mut Trio, passes: impl Fn(&Sent) -> bool) {
    let end = trio.now + 3 * S;
    while trio.now < end {
        trio.tick(1);
        trio.settle_if(&passes);
    }
}
