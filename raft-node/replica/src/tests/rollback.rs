//! Tests of a member whose disk was rolled back.

use super::*;

impl Trio {
    fn write(&mut self, waiter: u64) {
        self.propose(1, put("x"), waiter);
        self.settle();
        assert!(matches!(self.outcome(waiter), Some(Ok(_))));
    }

    /// Restarts member 3 with its disk as it was before the first election.
    fn roll_back(&mut self) {
        let store = Store::open(MemoryEngine::new(), StoreOptions::default());
        *self.peer(3) = Peer::new(3, MemoryLog::new(), store);
    }

    /// Lets the members `ids` run for `ticks` ticks, and drops the frames of all other members.
    fn run_only(&mut self, ids: &[u64], ticks: usize) {
        for _ in 0..ticks {
            for id in ids {
                self.tick(*id);
                self.settle_if(|sent| ids.contains(&sent.from) && ids.contains(&sent.to));
            }
        }
    }
}

#[test]
fn member_that_lost_acknowledged_entries_is_fenced_and_then_catches_up() {
    let mut trio = Trio::led();
    (0..5).for_each(|waiter| trio.write(waiter));
    trio.roll_back();
    trio.run_only(&IDS, 20);
    assert_eq!(IDS.map(|id| trio.status(id).rollbacks), [0, 0, 1]);
    assert!(!trio.status(3).is_fenced);
    assert_eq!(trio.versions(), [5; 3]);
}

#[test]
fn rolled_back_member_does_not_elect_a_peer_that_lacks_an_acknowledged_write() {
    let mut trio = Trio::led();
    trio.run_only(&IDS, 20);
    trio.propose(1, put("x"), 1);
    trio.run_only(&[1, 3], 2);
    assert!(matches!(trio.outcome(1), Some(Ok(_))));
    trio.roll_back();
    trio.run_only(&[2, 3], 200);
    assert!(trio.status(3).is_fenced);
    assert_eq!((trio.status(2).leader, trio.status(3).leader), (None, None));

    trio.run_only(&IDS, 200);
    assert!(!trio.status(3).is_fenced);
    assert_eq!(trio.versions(), [1; 3]);
}

#[test]
fn fenced_member_does_not_count_until_every_other_voter_has_accepted_the_leader() {
    let mut trio = Trio::led();
    trio.write(1);
    trio.roll_back();
    // Member 2 might be a candidate that holds a forgotten vote.
    trio.propose(1, put("x"), 2);
    trio.run_only(&[1, 3], 10);
    assert!(trio.status(3).is_fenced);
    assert_eq!(trio.outcome(2), None);
}
