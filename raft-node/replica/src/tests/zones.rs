//! Tests derived timing and leader placement on clusters whose links have delays.

use std::collections::BTreeMap;

use proto::node::{ChangeZones, change_zones::Change};

use super::*;

/// Members in zones, with a one-way delay between any two of them. Member `id` is in zone `zones[id - 1]`.
struct Sites {
    now: Time,
    zones: Vec<char>,
    delay: fn(char, char) -> Time,
    peers: Vec<Peer>,
    /// The inputs in flight, by arrival time and sequence number, each with its receiver.
    wire: BTreeMap<(Time, u64), (u64, Input<u64>)>,
    sent: u64,
    /// The pairs of members that cannot reach each other.
    cut: fn(u64, u64) -> bool,
    are_disks_stalled: bool,
    answers: Vec<Answer>,
}

/// Zones a and b are 1 ms apart, and zone c is `FAR` ms from both.
fn near_and_far<const FAR: u32>(one: char, other: char) -> Time {
    match (one, other) {
        _ if one == other => Time::ZERO,
        ('c', _) | (_, 'c') => FAR * MS,
        _ => MS,
    }
}

impl Sites {
    fn new(zones: &str, preferred: &str, delay: fn(char, char) -> Time) -> Self {
        let member = |(zone, id): (char, u64)| Member {
            id,
            zone: zone.into(),
            ..Member::default()
        };
        let table = Membership {
            version: proto::OLDEST_PEER_VERSION,
            preferred_zones: preferred.chars().map(String::from).collect(),
            ..initial_membership(7, zones.chars().zip(1..).map(member).collect())
        };
        let peer = |id| {
            let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
            store.bootstrap(table.clone());
            let config = ReplicaConfig {
                election_ticks: 50,
                ..config(id)
            };
            Peer::with_config(&config, MemoryLog::new(), store)
        };
        let mut sites = Self {
            now: Time::ZERO,
            zones: zones.chars().collect(),
            delay,
            peers: (1..=zones.len() as u64).map(peer).collect(),
            wire: BTreeMap::new(),
            sent: 0,
            cut: |_, _| false,
            are_disks_stalled: false,
            answers: Vec::new(),
        };
        sites.run(30 * S);
        sites
    }

    fn peer(&mut self, id: u64) -> &mut Peer {
        &mut self.peers[id as usize - 1]
    }

    fn delay(&self, from: u64, to: u64) -> Time {
        (self.delay)(self.zones[from as usize - 1], self.zones[to as usize - 1])
    }

    fn send(&mut self, (from, to): (u64, u64), after: Time, input: Input<u64>) {
        self.sent += 1;
        if !(self.cut)(from, to) && !(self.cut)(to, from) || from == to {
            self.wire.insert((self.now + after, self.sent), (to, input));
        }
    }

    fn step(&mut self, id: u64, input: Option<Input<u64>>) {
        let now = self.now;
        let output = self.peer(id).replica.step(now, input);
        self.answers
            .extend(output.answers.into_iter().map(|(_, answer)| answer));
        for Outgoing {
            to: MemberId(to),
            frame,
            ..
        } in output.frames
        {
            self.send(
                (id, to),
                self.delay(id, to),
                Input::Frame {
                    from: MemberId(id),
                    frame,
                },
            );
        }
        for Write { number, group } in output.writes {
            self.peer(id).log.write(&[group]);
            if !self.are_disks_stalled {
                self.send((id, id), MS, Input::Persisted { number });
            }
        }
        self.peer(id).unapplied.extend(output.committed);
        while !self.peer(id).apply_stalls
            && let Some(committed) = self.peer(id).unapplied.pop_front()
        {
            let store = &mut self.peer(id).store;
            let applied = Input::Applied {
                index: store.apply(&[committed.entry])[0].index,
                lease_changes: Vec::new(),
                members: Some(Arc::clone(store.membership())),
            };
            self.send((id, id), Time::ZERO, applied);
        }
    }

    fn run(&mut self, time: Time) {
        let (end, count) = (self.now + time, self.peers.len() as u64);
        while self.now < end {
            let next_tick = limits::TICK * (time::ticks(self.now) as u32 + 1);
            while let Some(entry) = self.wire.first_entry().filter(|entry| entry.key().0 < next_tick) {
                let ((at, _), (to, input)) = entry.remove_entry();
                self.now = at;
                self.step(to, Some(input));
            }
            self.now = next_tick;
            for id in 1..=count {
                self.step(id, None);
                let is_ping_due = self.now.subsec_millis() == 10;
                for peer in (1..=count).filter(|peer| is_ping_due && *peer != id) {
                    let time = 2 * self.delay(id, peer);
                    self.send(
                        (peer, id),
                        time,
                        Input::RoundTrip {
                            peer: MemberId(peer),
                            time,
                        },
                    );
                }
            }
        }
    }

    /// Returns the leader with the highest term, and that term.
    fn leader(&self) -> (u64, u64) {
        let statuses = self.peers.iter().map(|peer| peer.replica.status());
        let leaders = statuses.filter(|status| status.role == Role::Leader);
        let newest = leaders.max_by_key(|status| status.term);
        newest.map_or((0, 0), |status| (status.leader.unwrap().0, status.term))
    }

    fn leader_zone(&self) -> Option<char> {
        let index = (self.leader().0 as usize).checked_sub(1)?;
        Some(self.zones[index])
    }

    /// Runs until the leader is in `zone`, and returns how long that took.
    fn await_leader_in(&mut self, zone: char) -> Time {
        let start = self.now;
        while self.leader_zone() != Some(zone) {
            assert!(self.now < start + 400 * S, "no leader in zone {zone}");
            self.run(limits::TICK);
        }
        self.now.saturating_sub(start)
    }

    fn propose(&mut self, command: Command) {
        let (waiter, deadline) = (0, self.now + 10 * S);
        self.step(
            self.leader().0,
            Some(Input::Propose {
                command,
                waiter,
                deadline,
            }),
        );
    }

    fn move_leader(&mut self, target: Option<u64>) {
        let input = Input::MoveLeader {
            target: target.map(MemberId),
            waiter: 0,
            deadline: self.now + 10 * S,
        };
        self.step(self.leader().0, Some(input));
    }

    fn change(&mut self, change: Change) {
        self.propose(Op::ChangeZones(ChangeZones { change: Some(change) }).into());
    }
}

#[test]
fn timing_follows_the_distance_to_the_leader_and_ignores_slow_pings() {
    let mut sites = Sites::new("aabbc", "a", near_and_far::<200>);
    let follower = 3 - sites.leader().0;
    let slow = Input::RoundTrip {
        peer: MemberId(sites.leader().0),
        time: S,
    };
    sites.step(follower, Some(slow));
    sites.run(limits::TICK);
    let timing = |sites: &mut Sites, id| {
        let status = sites.peer(id).replica.status();
        (
            status.heartbeat_interval.as_millis(),
            status.election_timeout.as_millis(),
        )
    };
    assert_eq!(timing(&mut sites, follower), (30, 500));
    assert_eq!(timing(&mut sites, 3 - follower), (30, 1_600));
    assert_eq!(timing(&mut sites, 5), (100, 1_600));

    sites.peer(5).replica.timing().set_derived(Derived::Nothing);
    sites.run(limits::TICK);
    assert_eq!(timing(&mut sites, 5).1, 500);
}

#[test]
fn distant_members_replace_their_leader_in_one_term() {
    let delays: [fn(char, char) -> Time; 3] = [|_, _| 60 * MS, |_, _| 200 * MS, |_, _| 500 * MS];
    let cuts: [fn(u64, u64) -> bool; 3] = [|id, _| id == 1, |id, _| id == 2, |id, _| id == 3];
    for delay in delays {
        let mut sites = Sites::new("abc", "", delay);
        for _ in 0..6 {
            let (leader, term) = sites.leader();
            sites.cut = cuts[leader as usize - 1];
            sites.run(15 * S);
            sites.cut = |_, _| false;
            sites.run(15 * S);
            assert_ne!(sites.leader().0, leader);
            assert_eq!(sites.leader().1, term + 1, "at {:?}", sites.delay(1, 2));
        }
    }
}

#[test]
fn reads_outlast_an_election_that_needs_the_far_zone() {
    let mut sites = Sites::new("aabbc", "ab", near_and_far::<200>);
    let term = sites.leader().1;
    sites.cut = |one, other| one <= 2 && other > 2;
    for id in 3..=5 {
        let deadline = sites.now + 7 * S;
        sites.step(id, Some(Input::Read { waiter: id, deadline }));
    }
    assert!(sites.await_leader_in('b') < 1_600 * MS);
    sites.run(3 * S);
    assert_eq!(sites.leader().1, term + 1);
    assert_eq!(sites.answers, [Answer::Read, Answer::Read, Answer::Read]);
}

#[test]
fn placement_delay_doubles_after_each_failure_until_the_zones_change() {
    let mut sites = Sites::new("abc", "ab", near_and_far::<15>);
    for seconds in [10, 20, 40, 80, 160, 300] {
        sites.cut = |id, _| id == 1;
        sites.await_leader_in('b');
        sites.run(S);
        sites.cut = |_, _| false;
        let took = sites.await_leader_in('a');
        assert!((seconds * S..(seconds + 2) * S).contains(&took), "{took:?}");
        sites.run(S);
    }
    sites.change(Change::Drain("a".into()));
    assert!(sites.await_leader_in('b') < 100 * MS);
    sites.run(S);
    sites.change(Change::Undrain("a".into()));
    assert!(sites.await_leader_in('a') < 6 * S);
}

#[test]
fn failure_delays_all_members_of_the_zone() {
    let mut sites = Sites::new("aabbc", "ab", near_and_far::<15>);
    sites.cut = |id, _| id <= 2;
    sites.await_leader_in('b');
    sites.run(S);
    sites.cut = |_, _| false;
    assert!(sites.await_leader_in('a') >= 2 * limits::PLACEMENT_DELAY);
}

#[test]
fn unhealthy_voters_do_not_get_leadership() {
    let faults: [fn(&mut Sites, bool); 3] = [
        |sites, is_on| sites.peer(1).apply_stalls = is_on,
        |sites, is_on| sites.peer(1).replica.set_short_of_space(is_on),
        // Member 1 reaches only the leader.
        |sites, is_on| {
            sites.cut = if is_on {
                |one, other| one == 1 && other > 2
            } else {
                |_, _| false
            }
        },
    ];
    for fault in faults {
        let mut sites = Sites::new("abccc", "ab", near_and_far::<15>);
        sites.change(Change::Drain("a".into()));
        sites.await_leader_in('b');
        fault(&mut sites, true);
        sites.change(Change::Undrain("a".into()));
        let before = sites.leader();
        sites.run(30 * S);
        assert_eq!(sites.leader(), before);
        fault(&mut sites, false);
        assert!(sites.await_leader_in('a') < 7 * S);
    }
}

#[test]
fn voter_in_the_worst_zone_wins_if_only_it_has_the_whole_log() {
    let mut sites = Sites::new("abc", "ab", near_and_far::<15>);
    sites.cut = |one, other| (one, other) == (1, 2);
    sites.propose(put("only on a and c"));
    sites.run(100 * MS);
    sites.cut = |id, _| id == 1;
    assert!(sites.await_leader_in('c') < S);
    assert!(sites.await_leader_in('b') < 6 * S);
}

#[test]
fn leader_that_misses_a_voter_hands_over_to_one_that_reaches_all() {
    for preferred in ["", "a", "ab"] {
        let mut sites = Sites::new("abc", preferred, near_and_far::<15>);
        sites.move_leader(Some(1));
        sites.await_leader_in('a');
        sites.cut = |one, other| (one, other) == (1, 2);
        assert!(sites.await_leader_in('c') < 9 * S, "{preferred}");
        let before = sites.leader();
        sites.run(60 * S);
        assert_eq!(sites.leader(), before, "{preferred}");
        assert_eq!(sites.peer(2).replica.status().leader, Some(MemberId(3)));
        sites.cut = |_, _| false;
        sites.run(15 * S);
        assert_eq!(sites.leader_zone(), Some(if preferred.is_empty() { 'c' } else { 'a' }));
    }
}

#[test]
fn failure_and_return_of_a_follower_moves_no_leader() {
    let mut sites = Sites::new("aabbc", "", near_and_far::<15>);
    sites.move_leader(Some(1));
    sites.run(S);
    let before = sites.leader();
    for _ in 0..5 {
        // The leader is the first to lose member 3, and the last to regain it.
        for cut in [|one, other| (one, other) == (1, 3), |id, _| id == 3] as [fn(u64, u64) -> bool; 2] {
            sites.cut = cut;
            sites.run(2 * S);
        }
        sites.run(10 * S);
        sites.cut = |one, other| (one, other) == (1, 3);
        sites.run(2 * S);
        sites.cut = |_, _| false;
        sites.run(10 * S);
    }
    assert_eq!(sites.leader(), before);
}

#[test]
fn stopping_leader_hands_over_to_a_member_that_stays() {
    // Member 2 begins to stop before the leader's choice, during the transfer, or after taking over.
    for gap_ms in [0, 10, 100] {
        let mut sites = Sites::new("aabbc", "a", near_and_far::<15>);
        sites.move_leader(Some(1));
        sites.run(10 * S);
        sites.answers.clear();
        sites.step(1, Some(Input::Stopping));
        sites.move_leader(None);
        sites.run(gap_ms * MS);
        sites.step(2, Some(Input::Stopping));
        sites.run(150 * MS);
        assert_eq!(sites.leader_zone(), Some('b'), "{gap_ms}");
        assert_eq!(sites.answers, [Answer::Moved]);
        let before = sites.leader();
        sites.run(30 * S);
        assert_eq!(sites.leader(), before, "placement must not return to a stopping member");
        sites.move_leader(Some(2));
        assert_eq!(sites.answers[1], Answer::Failed(Error::BadLeaderTransferee));
    }
}

#[test]
fn member_without_a_leader_is_electing_only_with_a_quorum() {
    let mut sites = Sites::new("aabbc", "a", near_and_far::<1>);
    let is_cut_off = |sites: &mut Sites, id| {
        let status = sites.peer(id).replica.status();
        status.leader.is_none() && !status.is_electing
    };
    sites.cut = |one, other| one <= 2 && other > 2;
    // Without its disk, no member can vote, so the election lasts.
    sites.are_disks_stalled = true;
    for _ in 0..600 {
        sites.run(limits::TICK);
        assert_eq!(
            [3, 4, 5].map(|id| is_cut_off(&mut sites, id)),
            [false; 3],
            "at {:?}",
            sites.now
        );
    }
    assert_eq!([3, 4, 5].map(|id| sites.peer(id).replica.status().leader), [None; 3]);
    assert_eq!([1, 2].map(|id| is_cut_off(&mut sites, id)), [true; 2]);
}

#[test]
fn leader_stays_if_its_pings_are_slow() {
    // The queue of a busy uplink delays the pings of whichever member leads.
    let mut sites = Sites::new("cab", "", near_and_far::<1>);
    assert_eq!(sites.leader_zone(), Some('c'));
    let before = sites.leader();
    sites.delay = near_and_far::<100>;
    sites.run(30 * S);
    assert_eq!(sites.leader(), before);
}

#[test]
fn leader_stays_while_its_apply_thread_works_through_a_backlog() {
    const BACKLOG_ENTRIES: usize = 20;
    let mut sites = Sites::new("abc", "", near_and_far::<1>);
    let before @ (leader, _) = sites.leader();
    sites.peer(leader).apply_stalls = true;
    for _ in 0..1_000 {
        sites.propose(put("load"));
        sites.run(limits::TICK);
        let peer = sites.peer(leader);
        if peer.unapplied.len() > BACKLOG_ENTRIES {
            let entry = peer.unapplied.pop_front().unwrap().entry;
            let applied = Input::Applied {
                index: peer.store.apply(&[entry])[0].index,
                lease_changes: Vec::new(),
                members: None,
            };
            sites.step(leader, Some(applied));
        }
    }
    assert_eq!(sites.leader(), before);
}

#[test]
fn slowness_that_follows_leadership_causes_few_transfers() {
    let mut sites = Sites::new("abc", "", near_and_far::<1>);
    let term = sites.leader().1;
    for _ in 0..600 {
        let leader = sites.leader().0;
        sites.peer(leader).apply_stalls = true;
        sites.propose(put("slow on the leader"));
        sites.run(400 * MS);
        sites.peer(leader).apply_stalls = false;
        sites.run(100 * MS);
        if sites.leader_zone().is_none() {
            sites.run(100 * MS);
        }
    }
    let transfers = sites.leader().1 - term;
    assert!((3..=15).contains(&transfers), "{transfers}");
}
