//! Sends a follower's writes to the leader, which responds with the ID of their entry.

use proto::node::{Forward, Lane, peer_request::Body as RequestBody};

use super::pending::{Pending, Waiting, reconfigures};
use crate::{limits, member_id::MemberId, outbox::Outbox, time::Time};

/// The receiver of forwarded writes.
#[derive(Clone, Copy)]
pub struct Destination {
    pub leader: MemberId,
    pub term: u64,
}

/// Decides when writes are forwarded, and when they are withdrawn.
#[derive(Default)]
pub struct Forwarder {
    /// Whether forwarding is paused until the next tick, because a request could not be sent to the leader.
    is_paused: bool,
    /// The earliest time of the next withdrawal.
    withdraw_at: Time,
}

impl Forwarder {
    /// Sends the waiting membership changes, one per request, and then the waiting writes.
    pub fn forward<W>(&mut self, pending: &mut Pending<W>, to: Destination, outbox: &mut Outbox, now: Time) {
        let Destination { leader, term } = to;
        if self.is_paused {
            return;
        }
        if let Some(last) = pending.last_in_doubt(term).filter(|_| now >= self.withdraw_at) {
            self.withdraw_at = now + limits::WITHDRAW_EVERY;
            outbox.withdraw(leader, term, last);
        }
        let mut send = |pending: &mut Pending<W>, writes: Vec<Waiting<W>>| {
            let commands: Vec<_> = writes.iter().map(|write| write.command.clone()).collect();
            // The leader records the origin (member and request ID) of forwarded writes, but not of membership changes.
            let is_named = !commands.iter().any(reconfigures);
            let origins_term = is_named.then_some(term);
            let request = outbox.new_request_id();
            pending.forwarded(request, origins_term, now, writes);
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

    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    pub fn resume(&mut self) {
        self.is_paused = false;
    }
}
