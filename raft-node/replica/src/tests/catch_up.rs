//! Tests of flow control and log retention for member 3, whose link from the leader is slow.

use raft::ProgressState;

use super::*;

const MIB: usize = 1 << 20;

/// A cluster in which appends to member 3 queue up until the test delivers them. All other frames arrive immediately.
struct SlowLink {
    trio: Trio,
    queued: VecDeque<Sent>,
    /// Whether the other frames to member 3 queue up too.
    delays_all: bool,
}

impl SlowLink {
    fn new() -> Self {
        let trio = Trio::led_with(|id| match id {
            1 => ReplicaConfig {
                catch_up_entries: 2,
                ..config(id)
            },
            _ => config(id),
        });
        Self {
            trio,
            queued: VecDeque::new(),
            delays_all: false,
        }
    }

    fn settle(&mut self) {
        while let Some(sent) = self.trio.wire.pop_front() {
            if sent.to == 3 && (self.delays_all || sent.is(MessageType::MsgAppend)) {
                self.queued.push_back(sent);
            } else {
                self.trio.deliver(sent);
            }
        }
    }

    fn run(&mut self, time: Time) {
        let end = self.trio.now + time;
        while self.trio.now < end {
            self.trio.tick(1);
            self.settle();
        }
    }

    /// Commits `count` entries of `bytes` through member 2.
    fn write(&mut self, count: usize, bytes: usize) {
        for _ in 0..count {
            self.trio.propose(1, put_noise(bytes), 0);
            self.settle();
        }
        let status = self.trio.status(1);
        assert_eq!(status.committed, status.last_index);
    }

    /// Delivers the appends that are queued now, but not those that the leader sends in response.
    fn deliver_queued(&mut self) {
        for sent in std::mem::take(&mut self.queued) {
            self.trio.deliver(sent);
            self.settle();
        }
    }

    /// Returns the payload size of the queued appends, rounded to MiB.
    fn queued_mebibytes(&self) -> usize {
        let entries = self
            .queued
            .iter()
            .filter_map(Sent::raft)
            .flat_map(|append| append.entries);
        (entries.map(|entry| entry.data.len()).sum::<usize>() + MIB / 2) / MIB
    }

    /// Asserts that member 3 receives the whole log within 20 round trips.
    fn catch_up(&mut self) {
        let has_caught_up = |_| {
            self.run(100 * MS);
            self.deliver_queued();
            self.trio.status(3).last_index == self.trio.status(1).last_index
        };
        assert!((0..20).any(has_caught_up));
    }

    fn disconnect(&mut self) {
        self.queued.clear();
        self.trio.ask(1, Input::Unreachable { member: MemberId(3) });
    }

    /// Flushes the leader's state, and returns the last truncated index.
    fn truncate(&mut self) -> u64 {
        let applied = self.last();
        self.trio.ask(1, Input::Flushed { applied });
        self.trio.status(1).truncated
    }

    fn last(&mut self) -> EntryId {
        self.trio.peer(1).replica.raft().log().last()
    }

    /// Makes the leader start a snapshot transfer to member 3, and returns the snapshot's index.
    fn begin_snapshot(&mut self) -> u64 {
        self.disconnect();
        self.write(10, 1);
        self.truncate();
        let (at, members) = (self.last(), Arc::new(founders()));
        self.trio.ask(1, Input::SnapshotMade { at, members });
        self.run(100 * MS);
        let progress = self.trio.peer(1).replica.raft().raw().raft.prs().get(3).unwrap();
        assert_eq!(progress.state, ProgressState::Snapshot);
        at.index
    }
}

#[test]
fn probe_is_not_repeated_while_it_is_in_flight() {
    let mut link = SlowLink::new();
    link.disconnect();
    link.write(3, MIB);
    link.run(S);
    assert_eq!(link.queued_mebibytes(), 1);
    link.catch_up();
}

#[test]
fn lost_appends_are_resent_without_a_report_from_the_transport() {
    for is_probe in [true, false] {
        let mut link = SlowLink::new();
        if is_probe {
            link.disconnect();
        }
        link.write(3, MIB);
        link.queued.clear();
        link.catch_up();
    }
}

#[test]
fn bytes_in_flight_grow_with_acknowledgements_up_to_a_limit() {
    let mut link = SlowLink::new();
    link.write(50, MIB);
    let round_trip = |()| {
        link.run(200 * MS);
        let in_flight = link.queued_mebibytes();
        link.deliver_queued();
        in_flight
    };
    assert_eq!([(); 7].map(round_trip), [1, 2, 4, 8, 16, 16, 3]);
}

#[test]
fn one_step_reads_a_limited_part_of_the_backlog() {
    let mut link = SlowLink::new();
    link.write(32, MIB);
    for _ in 0..3 {
        link.deliver_queued();
    }
    for sent in std::mem::take(&mut link.queued) {
        link.trio.deliver(sent);
    }
    // The last acknowledgement frees the whole window.
    let Sent { from, frame, .. } = link.trio.wire.pop_back().unwrap();
    link.trio.wire.clear();
    link.trio.ask(
        1,
        Input::Frame {
            from: MemberId(from),
            frame,
        },
    );
    link.settle();
    assert_eq!(link.queued_mebibytes(), limits::BACKLOG_BYTES_PER_STEP_MAX / MIB);
}

#[test]
fn log_is_kept_for_a_follower_until_it_stops_making_progress() {
    let mut link = SlowLink::new();
    link.write(12, MIB);
    for _ in 0..2 {
        link.run(limits::CATCH_UP_STALL_MAX * 2 / 3);
        link.deliver_queued();
        assert!(link.truncate() <= link.trio.status(3).last_index);
    }
    link.disconnect();
    assert!(link.truncate() <= link.trio.status(3).last_index, "it may reconnect");
    link.run(limits::CATCH_UP_STALL_MAX);
    assert_eq!(link.truncate(), link.last().index - 2);
}

#[test]
fn only_the_catch_up_entries_are_kept_for_a_member_that_is_down() {
    let mut link = SlowLink::new();
    link.disconnect();
    link.write(10, 1);
    assert_eq!(link.truncate(), link.last().index - 2);
}

#[test]
fn log_after_a_snapshot_is_kept_during_the_transfer_and_the_catch_up() {
    let mut link = SlowLink::new();
    let snapshot = link.begin_snapshot();
    link.write(10, MIB);
    link.run(2 * limits::CATCH_UP_STALL_MAX);
    assert_eq!(link.truncate(), snapshot);
    link.trio.ask(
        1,
        Input::SnapshotSent {
            to: MemberId(3),
            ok: true,
        },
    );
    // The test responds in place of member 3, which has not installed the snapshot.
    link.delays_all = true;
    for index in snapshot..snapshot + 3 {
        link.run(limits::CATCH_UP_STALL_MAX * 2 / 3);
        let response = Message {
            msg_type: MessageType::MsgAppendResponse,
            from: 3,
            to: 1,
            term: link.last().term,
            index,
            ..Message::default()
        };
        let frame = PeerFrame::from(Body::Raft(crate::consensus::codec::encode(&response)));
        link.trio.ask(
            1,
            Input::Frame {
                from: MemberId(3),
                frame,
            },
        );
        assert!(link.truncate() <= index);
    }
}

#[test]
fn log_is_released_when_it_exceeds_its_limit_or_the_snapshot_fails() {
    for fails in [false, true] {
        let mut link = SlowLink::new();
        link.trio.peer(1).replica.set_catch_up_bytes_max(8 << 20);
        let snapshot = link.begin_snapshot();
        link.write(3, 2 * MIB);
        link.write(3, 1);
        assert_eq!(link.truncate(), snapshot);
        if fails {
            link.trio.ask(
                1,
                Input::SnapshotSent {
                    to: MemberId(3),
                    ok: false,
                },
            );
        } else {
            link.write(2, 2 * MIB);
        }
        assert_eq!(link.truncate(), link.last().index - 2);
    }
}

#[test]
fn divergent_tail_is_skipped_after_one_rejection() {
    let mut trio = Trio::led();
    for waiter in 0..50 {
        trio.propose(1, put("lost"), waiter);
    }
    trio.wire.clear();
    trio.elect(2, 1);
    for waiter in 50..110 {
        trio.propose(2, put("kept"), waiter);
        trio.settle_if(|sent| sent.to != 1);
    }
    let rejections = std::cell::Cell::new(0);
    trio.elect_if(3, 2, |sent| {
        let is_rejection = sent.is(MessageType::MsgAppendResponse) && sent.raft().unwrap().reject;
        rejections.set(rejections.get() + u32::from(is_rejection));
        true
    });
    assert_eq!(rejections.get(), 1);
    assert_eq!(trio.status(1).applied, trio.status(3).last_index);
}

#[test]
fn conflict_search_of_a_late_rejection_stops_at_the_match_index() {
    let mut trio = Trio::led();
    trio.elect(2, 1);
    let RaftStatus { term, last_index, .. } = trio.status(2);
    trio.propose(2, put("unsent"), 0);
    let progress = trio.peer(2).replica.raft().raw().raft.mut_prs().get_mut(3).unwrap();
    progress.state = ProgressState::Probe;
    let late = Message {
        msg_type: MessageType::MsgAppendResponse,
        from: 3,
        to: 2,
        term,
        index: last_index + 1,
        reject: true,
        reject_hint: last_index,
        log_term: term - 1,
        ..Message::default()
    };
    let frame = Body::Raft(late.write_to_bytes().unwrap().into()).into();
    trio.deliver(Sent { from: 3, to: 2, frame });
    let progress = trio.peer(2).replica.raft().progress(MemberId(3)).unwrap();
    assert_eq!((progress.matched, progress.next), (last_index, last_index + 1));
}
