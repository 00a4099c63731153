//! Checks that a lease does not expire if its renewal reached the leader in time, even if the client got no response.

use std::collections::BTreeMap;

use proto::node::{PeerRequest, peer_frame::Body, peer_request};
use replica::{Input, Time};

use super::{
    swarm::S,
    world::{Index, OpId, World},
};

/// The renewals that leaders have received.
#[derive(Default)]
pub struct Arrivals {
    /// The TTL of each acknowledged grant.
    pub ttl_s: BTreeMap<i64, i64>,
    /// For each lease and term, the time before which that term's leader must not expire the lease.
    pub lives_until: BTreeMap<(i64, u64), Time>,
}

/// The lease renewals waiting in a leader's inbox, and the leader's term.
pub struct Arriving {
    term: u64,
    ids: Vec<i64>,
}

impl World {
    /// Returns the lease renewals in a leader's inbox. Must be called before the replica processes the inbox.
    pub fn renewals_in_inbox(&self, index: Index) -> Option<Arriving> {
        let process = self.nodes[index].process.as_ref().filter(|_| self.leads(index))?;
        let is_heard = |input: &&Input<OpId>| !matches!(input, Input::Frame { from, .. } if process.table.removed.contains(&from.0));
        let ids = process
            .inbox
            .iter()
            .filter(is_heard)
            .flat_map(renewed_by)
            .copied()
            .collect();
        let term = process.replica.status().term;
        Some(Arriving { term, ids })
    }

    /// Records the renewals that reached the leader before their lease's deadline. Does nothing if the member lost
    /// leadership while processing its inbox.
    pub fn renewals_arrived(&mut self, index: Index, arriving: Option<Arriving>) {
        let Some(Arriving { term, ids }) = arriving else { return };
        if !self.leads(index) || self.process(index).replica.status().term != term {
            return;
        }
        for id in ids {
            let arrivals = &self.judge.arrivals;
            let received = arrivals.lives_until.get(&(id, term)).copied();
            let is_in_time = received.max(self.judge.promised_until(id)) > Some(self.now);
            if let Some(ttl_s) = arrivals.ttl_s.get(&id).filter(|_| is_in_time) {
                let until = self.now + lifetime(*ttl_s);
                self.judge.arrivals.lives_until.insert((id, term), until);
            }
        }
    }
}

/// Returns the minimum simulated lifetime of a lease with this TTL, allowing for the fastest possible member clock.
pub fn lifetime(seconds: i64) -> Time {
    let granted = S * seconds as u32;
    granted - granted / 500
}

fn renewed_by(input: &Input<OpId>) -> &[i64] {
    match input {
        Input::LeaseRenew { ids, .. } => ids,
        Input::Frame { frame, .. } => match &frame.body {
            Some(Body::Request(PeerRequest {
                body: Some(peer_request::Body::LeaseRenew(renew)),
                ..
            })) => &renew.ids,
            _ => &[],
        },
        _ => &[],
    }
}
