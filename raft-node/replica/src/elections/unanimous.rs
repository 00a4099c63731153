//! Elects a leader when so many voters are fenced that no ordinary election can succeed, as after all disks were
//! restored from copies of different ages. `replication/rollback.rs` describes the fence.
//!
//! ```text
//!   every member without a leader   tells its peers its log, its term, and whether it is fenced
//!   the voter with the newest log   campaigns in a term above all of theirs, once it has heard from every voter
//!   a fenced voter                  responds with an endorsement, which it does not store
//!   the candidate                   wins only with the votes of all voters
//! ```
//! A fenced member's vote proves nothing about the entries that it has forgotten. The votes of all voters together prove
//! that no voter has a newer log, so the election loses no entry that still exists. They also end every other campaign
//! that holds a forgotten vote. With one voter missing, only an operator can decide: see `quorum_loss.rs`.

use std::collections::BTreeMap;

use proto::node::{Leaderless, Lineage, Membership};

use crate::{consensus::Raft, limits, member_id::MemberId, status::Role, time::Time};

/// The state of a member that has no leader.
#[derive(Clone, Debug)]
pub struct Standing {
    pub state: Leaderless,
    pub lineage: Lineage,
}

/// Returns the term in which member `own` must campaign for a unanimous election, if it must. `standings` holds the
/// members that have no leader, including `own`.
pub fn unanimous_term(own: u64, table: &Membership, standings: &BTreeMap<u64, Standing>) -> Option<u64> {
    let standing = |id: u64| Some((id, standings.get(&id)?));
    let voters: Vec<_> = table.voters().map(|voter| standing(voter.id)).collect::<Option<_>>()?;
    let unfenced = voters.iter().filter(|(_, voter)| voter.state.witnesses.is_empty());
    // Among equal logs, the highest commit index has the newest member table.
    let (newest, candidate) = voters
        .iter()
        .max_by_key(|(id, voter)| (voter.lineage.end(), voter.lineage.committed, *id))?;
    if unfenced.count() > voters.len() / 2 || *newest != own {
        return None;
    }
    // A witness may be a learner, or a member that joined after the copies were taken, and have a still newer log.
    let witnesses = voters.iter().flat_map(|(_, voter)| &voter.state.witnesses);
    let witnesses = witnesses.filter(|id| !table.removed.contains(id));
    let witnesses: Vec<_> = witnesses.map(|id| standing(*id)).collect::<Option<_>>()?;
    let all = || voters.iter().chain(&witnesses).map(|(_, member)| member);
    let term = all().map(|member| member.state.term).max()?;
    all()
        .all(|member| candidate.lineage.supersedes(&member.lineage))
        .then_some(term + 1)
}

/// The peers' standings, and this member's unanimous campaign.
#[derive(Default)]
pub struct Unanimous {
    /// The latest standing of each peer, and when it arrived.
    peers: BTreeMap<u64, (Standing, Time)>,
    announced_at: Time,
    campaign: Option<Campaign>,
}

struct Campaign {
    term: u64,
    began: Time,
    /// The voters that have voted, and the nonces of those that are fenced.
    votes: BTreeMap<MemberId, Option<u64>>,
}

impl Unanimous {
    pub fn record(&mut self, peer: MemberId, state: Leaderless, lineage: Option<Lineage>, now: Time) {
        if let Some(lineage) = lineage {
            self.peers.insert(peer.0, (Standing { state, lineage }, now));
        }
    }

    /// Returns the peers whose standing is known.
    pub fn peers(&self) -> impl Iterator<Item = u64> {
        self.peers.keys().copied()
    }

    /// Returns whether this member and the peers that have recently reported having no leader include a quorum.
    pub fn is_quorum_leaderless(&self, raft: &Raft) -> bool {
        let voters = raft.voters();
        let is_leaderless = |voter: &&MemberId| **voter == raft.id() || self.peers.contains_key(&voter.0);
        voters.iter().filter(is_leaderless).count() > voters.len() / 2
    }

    /// Returns whether it is time to tell the peers this member's standing. Forgets the standings that have not been
    /// repeated for an election `timeout`.
    pub fn take_announcement(&mut self, timeout: Time, now: Time) -> bool {
        let is_due = now.saturating_sub(self.announced_at) >= limits::LEADERLESS_EVERY;
        if is_due {
            self.announced_at = now;
            self.peers
                .retain(|_, (_, at)| now.saturating_sub(*at) < timeout + limits::LEADERLESS_EVERY);
        }
        is_due
    }

    /// Starts a campaign if this member, whose standing is `own`, must. A campaign gets twice the election `timeout`.
    pub fn campaign_if_due(&mut self, own: Standing, table: &Membership, raft: &mut Raft, timeout: Time, now: Time) {
        let is_running = |campaign: &Campaign| now.saturating_sub(campaign.began) < 2 * timeout;
        if self.campaign.as_ref().is_some_and(is_running) {
            return;
        }
        let peers = self.peers.iter().map(|(id, (standing, _))| (*id, standing.clone()));
        let standings = peers.chain([(raft.id().0, own)]).collect();
        if let Some(term) = unanimous_term(raft.id().0, table, &standings) {
            let votes = BTreeMap::from([(raft.id(), None)]);
            self.campaign = Some(Campaign {
                term,
                began: now,
                votes,
            });
            raft.campaign_in(term);
        }
    }

    /// Returns whether this member is the candidate of a unanimous election in `term`.
    pub fn is_campaigning(&self, term: u64, raft: &Raft) -> bool {
        let is_current = raft.role() == Role::Candidate && raft.term() == term;
        is_current && self.campaign.as_ref().is_some_and(|campaign| campaign.term == term)
    }

    /// Counts a vote in the running campaign. Once all voters have voted, returns the nonces of the fenced ones.
    pub fn count(&mut self, voter: MemberId, nonce: Option<u64>, raft: &Raft) -> Option<BTreeMap<MemberId, u64>> {
        let votes = &mut self.campaign.as_mut()?.votes;
        votes.insert(voter, nonce);
        let is_won = raft.voters().iter().all(|voter| votes.contains_key(voter));
        is_won.then(|| votes.iter().filter_map(|(id, nonce)| Some((*id, (*nonce)?))).collect())
    }
}
