//! Keeps members with different histories apart. `proto/src/lineage.rs` describes how two histories are compared.
//!
//! raft-rs takes two entries with the same index and term for the same entry, and acknowledges everything up to its
//! commit index without comparing it. So no message reaches raft-rs before the sender's history is known to fit:
//!
//! ```text
//!   sender                                          its frames carry   the receiver
//!   neither leads nor follows the receiver          its lineage        ignores a sender with another history
//!   leader; the receiver lacks its term             its lineage        follows only if the leader has all its commits
//!   leader; the receiver has acknowledged its term  the term's ID      was rolled back unless its log ends in that term
//!   follower that acknowledges an entry             its term's ID      counts it only if it has the same entry
//! ```
//! A member that learns of a leader which has committed in another history has *diverged*. It takes no further part.
//! It has served no linearizable read under that leader, because a read index travels with the leader's lineage too.
//!
//! A frame has an excerpt of the lineage. If that omits the term of the receiver's last commit, the receiver takes only
//! the watermark from the frame, and responds with its own lineage. The sender learns from that which terms to add.

use std::collections::BTreeMap;

use prost::Message as _;
use proto::node::{Lineage, Membership, TermStart, peer_frame::Body, peer_reply::Body as ReplyBody};
use raft::eraftpb::{Message, MessageType};

use crate::{consensus::Raft, member_id::MemberId, output::Outgoing};

/// How a peer's history relates to this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The peer's log has every entry that this member has committed, so the peer may lead.
    Complete,
    /// The peer's log lacks such an entry, as that of any lagging member does.
    Incomplete,
    /// The peer has another history.
    Forked,
    /// The peer is a leader that has committed in another history, so a quorum has continued without this member's.
    Supplanting,
}

/// Compares a member's log `own` with that of a `peer`, which `leads` or not.
pub fn kinship(own: &Lineage, peer: &Lineage, leads: bool) -> Kinship {
    // A forced recovery changes the state without an entry, so no log leads from before it to after it.
    let is_forced_apart = own.forced_ms != peer.forced_ms && own.last_index > 0 && peer.last_index > 0;
    if kv::mutants::is("histories-not-compared") {
        Kinship::Complete
    } else if !is_forced_apart && !own.is_forked_from(peer) {
        if peer.lacks_commits_of(own) {
            Kinship::Incomplete
        } else {
            Kinship::Complete
        }
    } else if leads && peer.committed >= peer.last_term().index {
        Kinship::Supplanting
    } else {
        Kinship::Forked
    }
}

/// The facts about its sender's history that a frame carries.
#[derive(Default)]
pub struct Stamp {
    /// The ID of the sender's term, if it sent the frame as leader, or else that of the entry that it acknowledges.
    pub term_id: u64,
    pub lineage: Option<Lineage>,
}

impl Stamp {
    /// Reads the stamp of a `MsgSnapshot`, which does not travel in a frame.
    pub fn of_snapshot(message: &Message) -> Self {
        let lineage = Lineage::decode(&message.context[..]).ok();
        let lineage = lineage.filter(|lineage| !lineage.terms.is_empty());
        Self {
            term_id: lineage.as_ref().map_or(0, |lineage| lineage.last_term().id),
            lineage,
        }
    }

    /// Returns whether `message` comes from a leader or a likely winner whose log lacks an entry that this member has
    /// committed. raft-rs itself rejects the other messages of such a peer.
    pub fn would_drop_commits(&self, message: &Message, raft: &Raft) -> bool {
        let Some(peer) = &self.lineage else { return false };
        let own = raft.lineage_for(peer);
        let would_lead = match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => peer.end() >= own.end(),
            _ => is_from_leader(message) && message.term >= raft.term(),
        };
        would_lead && kinship(&own, peer, false) != Kinship::Complete
    }

    /// Returns whether the leader that sent `message` relies on an entry of its term that this member does not have.
    pub fn relies_on_forgotten(&self, message: &Message, raft: &Raft) -> bool {
        let (term, id) = (message.term, self.term_id);
        let has_term = raft.terms().last_term().matches(&TermStart { term, index: 0, id });
        id != 0
            && is_from_leader(message)
            && self.lineage.is_none()
            && term >= raft.term()
            && !has_term
            && !kv::mutants::is("histories-not-compared")
    }

    /// Returns whether `message` acknowledges another entry than this member has at that index. A follower that was
    /// paused can still respond to the appends that this member sent before it was restored and won the term again.
    pub fn acknowledges_other_entry(&self, message: &Message, raft: &Raft) -> bool {
        let own = acknowledged_term_id(message, raft).unwrap_or(0);
        own != 0 && self.term_id != 0 && own != self.term_id && !kv::mutants::is("histories-not-compared")
    }
}

/// Returns the stamp for an outgoing `message`, or `None` if it is a former leader's and can no longer be verified.
pub fn stamp(message: &Message, raft: &Raft) -> Option<Stamp> {
    if let Some(term_id) = acknowledged_term_id(message, raft) {
        return Some(Stamp { term_id, lineage: None });
    }
    if !is_from_leader(message) {
        let lineage = (raft.leader() != Some(MemberId(message.to))).then(|| raft.lineage());
        return Some(Stamp { term_id: 0, lineage });
    }
    let own = raft.terms().last_term();
    (own.term == message.term).then(|| Stamp {
        term_id: own.id,
        lineage: lineage_unless_verified(MemberId(message.to), raft),
    })
}

/// Adds this member's lineage to `outgoing` if it is a read index. The requester may still take this member for the
/// leader that it was before a restore, and would then serve the read from the abandoned history.
pub fn attach_to_read_index(outgoing: &mut Outgoing, raft: &Raft) {
    if matches!(&outgoing.frame.body, Some(Body::Reply(reply)) if matches!(reply.body, Some(ReplyBody::ReadIndex(_)))) {
        outgoing.frame.lineage = lineage_unless_verified(outgoing.to, raft);
    }
}

/// Returns this member's lineage, unless it leads and `peer` has acknowledged an entry of its term.
fn lineage_unless_verified(peer: MemberId, raft: &Raft) -> Option<Lineage> {
    let is_verified = raft.leads() && raft.matched(peer) >= raft.terms().last_term().index;
    (!is_verified).then(|| raft.lineage())
}

/// If `message` acknowledges an entry, returns the ID of the term that this member has at that index.
fn acknowledged_term_id(message: &Message, raft: &Raft) -> Option<u64> {
    let is_ack = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject && message.index > 0;
    is_ack.then(|| raft.terms().term_covering(message.index).map_or(0, |start| start.id))
}

/// Returns whether `message` replicates a leader's log or its commit index.
pub fn is_from_leader(message: &Message) -> bool {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
    matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot)
}

/// The findings from the peers' lineages: their commit indexes, and whether this member has diverged.
#[derive(Default)]
pub struct History {
    /// Whether this member has diverged. That is not stored, because the same leader shows it again after a restart.
    is_diverged: bool,
    /// The commit index in the last lineage of each peer.
    commits: BTreeMap<MemberId, u64>,
}

impl History {
    /// Records the commit index in the `lineage` of `peer`.
    pub fn record(&mut self, peer: MemberId, lineage: &Lineage, table: &Membership) {
        if self.commits.insert(peer, lineage.committed).is_none() {
            self.commits.retain(|peer, _| !table.removed.contains(&peer.0));
        }
    }

    /// Completes the `excerpt` of this member's lineage that is about to be sent to `peer`.
    pub fn add_earlier_terms(&self, excerpt: &mut Lineage, peer: MemberId, raft: &Raft) {
        if let Some(committed) = self.commits.get(&peer) {
            raft.terms().add_earlier_terms(excerpt, *committed);
        }
    }

    /// Adds this member's lineage to an outgoing `MsgSnapshot`, whose context raft-rs does not use.
    pub fn attach_to_snapshot(&self, message: &mut Message, raft: &Raft) {
        let mut excerpt = raft.lineage();
        self.add_earlier_terms(&mut excerpt, MemberId(message.to), raft);
        message.context = excerpt.encode_to_vec().into();
    }

    /// Returns whether the frame with `stamp` is of this member's history, and notices when the member has diverged.
    pub fn admits(&mut self, stamp: &Stamp, raft: &mut Raft) -> bool {
        let Some(peer) = &stamp.lineage else {
            return !self.is_diverged;
        };
        match kinship(&raft.lineage_for(peer), peer, stamp.term_id != 0) {
            Kinship::Complete | Kinship::Incomplete => return !self.is_diverged,
            // While this member has a leader of its own, the sender may be a leader that was paused for long.
            Kinship::Supplanting if raft.leader().is_none() => {
                self.is_diverged = true;
                raft.become_follower();
            }
            Kinship::Forked | Kinship::Supplanting => {}
        }
        false
    }

    pub fn is_diverged(&self) -> bool {
        self.is_diverged
    }
}
