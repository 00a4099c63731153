//! The simulated network: frames are delayed, dropped, duplicated, reordered and partitioned. A forwarded write still
//! arrives at most once, as with the real transport, which uses TCP and never resends frames.

use super::{
    engine::SimEngine,
    mutant::Mutant,
    swarm::{MS, US},
    world::{Event, Index, World, id_of, index_of},
};
use bytes::Bytes;
use kv::{
    Record, Revision,
    engine::{Batch, Engine as _, Family, Rows},
};
use prost::{Message as _, encoding::decode_varint};
use proto::node::{Lane, PeerFrame, peer_frame::Body};
use replica::{Input, MemberId, Outgoing, Time, log::EntryId};

impl World {
    pub fn send(&mut self, from: Index, outgoing: Outgoing) {
        let (to, forward) = (index_of(outgoing.to.0), outgoing.forward());
        let Outgoing { lane, frame, .. } = outgoing;
        self.note(xxhash_rust::xxh3::xxh3_64(&frame.encode_to_vec()));
        if let Some(Body::Raft(message)) = &frame.body {
            self.check_message(from, message);
        }
        if matches!(frame.body, Some(Body::Watermark(_) | Body::Leaderless(_))) && self.auto.is_none() {
            return self.deliver_quietly(from, to, frame);
        }
        let (loss, duplicates) = if self.is_faulty {
            (self.swarm.loss, self.swarm.duplicates)
        } else {
            (0, 0)
        };
        if self.is_cut(from, to) || !self.is_admitted(from, to) || self.rng.permille(loss) {
            self.lost(from, to, forward);
            return;
        }
        let twice = if forward.is_some() {
            self.mutant == Mutant::ForwardTwice && self.rng.permille(100)
        } else {
            self.rng.permille(duplicates)
        };
        if twice {
            self.deliver(from, to, lane, frame.clone());
        }
        self.deliver(from, to, lane, frame);
    }

    /// Queues a frame without waking the receiver or drawing a random number, so that the frame does not change the
    /// course of a regression seed.
    fn deliver_quietly(&mut self, from: Index, to: Index, frame: PeerFrame) {
        if !self.is_cut(from, to) && self.is_admitted(from, to) && self.is_up(to) {
            let from = MemberId(id_of(from));
            self.process(to).inbox.push(Input::Frame { from, frame });
        }
    }

    fn lost(&mut self, from: Index, to: Index, forward: Option<u64>) {
        // Half of the time, simulate a missing connection: the sender learns that the write was not forwarded.
        if let Some(request) = forward
            && self.rng.permille(500)
        {
            self.push(from, Input::NotForwarded { request });
            return;
        }
        // Sometimes simulate a broken connection: the sender learns, after a delay, that the peer is unreachable.
        if self.rng.permille(200) {
            let delay = self.rng.between(US, 500 * MS);
            let member = MemberId(id_of(to));
            self.for_node(from, delay, Event::Input(from, Box::new(Input::Unreachable { member })));
        }
    }

    /// Notifies the peers that the process of member `ended` has exited. Real peers notice this too, because the kernel
    /// closes the process's connections and refuses new connections.
    pub fn notify_peers_of_exit(&mut self, ended: Index) {
        for other in 0..self.members() {
            if other != ended && self.is_up(other) && !self.is_cut(ended, other) && !self.is_cut(other, ended) {
                let delay = self.rng.between(50 * US, 5 * MS) + self.latency(ended, other);
                let member = MemberId(id_of(ended));
                self.for_node(
                    other,
                    delay,
                    Event::Input(other, Box::new(Input::Unreachable { member })),
                );
                self.for_node(other, delay + US, Event::Input(other, Box::new(Input::Gone { member })));
            }
        }
    }

    /// Returns the one-way delay of a healthy link.
    pub fn latency(&self, from: Index, to: Index) -> Time {
        if let Some(topology) = &self.swarm.topology {
            return topology.delay(from, to);
        }
        match self.swarm.far_member {
            Some(far) if far != self.machine_of(from) && far != self.machine_of(to) => Time::ZERO,
            _ => self.swarm.latency,
        }
    }

    /// Draws the time that one frame takes.
    pub fn transit_time(&mut self, from: Index, to: Index) -> Time {
        let most = if self.is_faulty { self.swarm.delay } else { MS };
        let mut delay = self.rng.between(30 * US, most.max(50 * US));
        if self.is_faulty && self.rng.permille(self.swarm.spike) {
            delay += self.rng.between(5 * MS, 800 * MS);
        }
        if let Some(topology) = &self.swarm.topology {
            delay += self.rng.between(Time::ZERO, topology.jitter_max(from, to));
        }
        delay + self.latency(from, to)
    }

    fn deliver(&mut self, from: Index, to: Index, lane: Lane, frame: PeerFrame) {
        let mut at = self.now + self.transit_time(from, to) + self.slow_link_delay(from, to, Some(&frame));
        if self.swarm.ordered || !self.is_faulty {
            // Keep frames in order only within a connection class, because each class has its own TCP connection.
            let (sender, receiver) = (self.machine_of(from), self.machine_of(to));
            let last = &mut self.delivered[sender][receiver][usize::from(lane == Lane::Bulk)];
            at = at.max(*last + US);
            *last = at;
        }
        self.after(
            at - self.now,
            Event::Frame {
                from,
                to,
                frame: Box::new(frame),
            },
        );
    }

    pub fn frame_arrives(&mut self, from: Index, to: Index, frame: PeerFrame) {
        if self.is_cut(from, to) || self.nodes[to].process.is_none() {
            return;
        }
        let input = Input::Frame {
            from: MemberId(id_of(from)),
            frame,
        };
        if self.nodes[to].paused_until > self.now {
            // The kernel buffers the frame while the process is paused.
            self.nodes[to].parked.push(Event::Input(to, Box::new(input)));
        } else {
            self.push(to, input);
        }
    }

    pub fn snapshot_arrives(&mut self, (from, to): (Index, Index), at: EntryId, image: SimEngine, message: Bytes) {
        let is_rotten = self.is_faulty && self.rng.permille(100);
        let arrives = self.is_up(to)
            && !self.is_cut(from, to)
            && self.is_admitted(from, to)
            && !(self.is_faulty && self.rng.permille(200))
            && (!is_rotten || self.mutant == Mutant::SnapshotUnchecked);
        if arrives {
            if is_rotten {
                rot(&image);
            }
            self.nodes[to].disk.staged.insert(at, image);
            let from = MemberId(id_of(from));
            self.push(to, Input::SnapshotArrived { from, message });
        }
        // The sender may see a failure even if the snapshot arrived, because the acknowledgement can be lost.
        let ok = arrives && !self.is_cut(to, from) && !(self.is_faulty && self.rng.permille(100));
        let delay = self.rng.between(US, 20 * MS);
        if self.nodes[from].process.is_some() {
            let input = Input::SnapshotSent {
                to: MemberId(id_of(to)),
                ok,
            };
            self.for_node(from, delay, Event::Input(from, Box::new(input)));
        }
    }
}

/// Flips a bit in one key's value, as undetected block corruption would.
fn rot(image: &SimEngine) {
    let snapshot = image.snapshot();
    let mut rows: Vec<_> = snapshot.scan(Family::Cur, &[], None).collect();
    let Some((key, row)) = rows.pop() else { return };
    let mut row = with_inline_value(&snapshot, row).to_vec();
    if let Some(last) = row.last_mut() {
        *last ^= 1;
    }
    let mut batch = Batch::default();
    batch.put(Family::Cur, key, row.into());
    image.write(&batch);
    image.flush();
}

/// Returns a row of `cur` in the form that ends with its value. The out-of-line forms end with a hash or a length.
fn with_inline_value(rows: &impl Rows, row: Bytes) -> Bytes {
    let mut numbers = match &row[..] {
        [1, ..] => return row,
        [2, numbers @ ..] | [255, _, 1, numbers @ ..] => numbers,
        _ => panic!("the row {row:?} has an unknown form"),
    };
    let [create_revision, main, sub, version, lease] =
        [(); 5].map(|()| decode_varint(&mut numbers).expect("a record has five numbers") as i64);
    let prefix = [main.to_be_bytes(), sub.to_be_bytes()].concat();
    let (_, value) = rows
        .scan(Family::Val, &prefix, None)
        .next()
        .expect("the record has a blob");
    let record = Record {
        create_revision,
        modified: Revision { main, sub },
        version,
        lease,
        value,
    };
    record.encode()
}
