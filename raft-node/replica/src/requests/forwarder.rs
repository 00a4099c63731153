//! Sends a follower's writes to the leader, which responds with the ID of their entry.

use proto::node::{Accepted, Forward, Lane, peer_request::Body as RequestBody};

use super::pending::{Destination, Pending, Waiting, reconfigures};
use crate::{limits, member_id::MemberId, outbox::Outbox, time::Time};

/// Decides when writes are forwarded, and whether the leader's entries will identify them.
#[derive(Default)]
pub struct Forwarder {
    /// Whether forwarding is paused until the next tick, because a request could not be sent to the leader.
    is_paused: bool,
    /// The latest term whose leader has confirmed that it records, in each entry, which peer requests the entry holds.
    origins_recorded_in: u64,
}

impl Forwarder {
    /// Sends the waiting membership changes, one per request, and then the waiting writes to the `leader` of `term`.
    pub fn forward<W>(&self, pending: &mut Pending<W>, leader: MemberId, term: u64, outbox: &mut Outbox, now: Time) {
        if self.is_paused {
            return;
        }
        let mut send = |pending: &mut Pending<W>, writes: Vec<Waiting<W>>| {
            let commands: Vec<_> = writes.iter().map(|write| write.command.clone()).collect();
            // The leader records the origin (member and request ID) of forwarded writes, but not of membership changes.
            let is_named = self.origins_recorded_in == term && !commands.iter().any(reconfigures);
            let origins_term = is_named.then_some(term);
            let request = outbox.new_request_id();
            pending.forwarded(request, Destination { leader, origins_term }, now, writes);
            let forward = RequestBody::Forward(Forward { commands, term });
            outbox.request(leader, Lane::Bulk, request, forward);
        };
        while let Some(change) = pending.take_change() {
            send(pending, vec![change]);
        }
        while pending.waiting() > 0 && pending.may_forward(now) {
            let writes = pending.take_waiting(limits::ENTRY_BYTES_MAX);
            send(pending, writes);
        }
    }

    /// Returns whether a new write would be forwarded immediately.
    pub fn is_ready<W>(&self, pending: &Pending<W>, now: Time) -> bool {
        !self.is_paused && pending.may_forward(now)
    }

    /// Learns from the leader's response whether that leader records origins.
    pub fn record_response(&mut self, accepted: &Accepted) {
        if accepted.names_origins {
            self.origins_recorded_in = accepted.term;
        }
    }

    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    pub fn resume(&mut self) {
        self.is_paused = false;
    }
}
