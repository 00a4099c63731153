//! Drops or corrects messages that raft-rs 0.7.0 would mishandle. The comment on each check describes the failure that
//! the check prevents.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::space::StateFate;
use crate::{
    consensus::{
        Raft,
        codec::{decode_message, end_of},
    },
    member_id::MemberId,
};

/// Decodes the Raft message in a frame that member `own` received from `from`. Returns `None` if it is invalid.
pub fn decode(bytes: &Bytes, from: MemberId, own: MemberId) -> Option<Message> {
    let message = decode_message(bytes).filter(|message| message.from == from.0 && message.to == own.0)?;
    match message.get_msg_type() {
        // Members never send each other these message types (see `reads.rs` and `pending.rs` in `requests`).
        MessageType::MsgPropose
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp
        | MessageType::MsgTransferLeader
        // raft-rs gets a `MsgSnapshot` only after the snapshot's files have arrived (see `snapshots.rs`).
        | MessageType::MsgSnapshot => None,
        _ => Some(message),
    }
}

/// The facts about the receiving member that decide whether a message is safe.
#[derive(Clone, Copy)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct Guards {
    pub is_apply_queue_full: bool,
    pub is_paused: bool,
    pub state: StateFate,
    pub is_joining: bool,
    pub is_installing: bool,
}

/// The decision about an incoming message.
pub enum Screening {
    Pass,
    Drop,
    /// Drop an append to bound memory, because apply is lagging. The leader resends it later.
    Backpressure,
}

impl Guards {
    /// Corrects `message` if needed, and returns whether raft-rs may see it.
    pub fn screen(self, message: &mut Message, raft: &Raft) -> Screening {
        if self.state != StateFate::Kept {
            // raft-rs would hand out the newly committed entries, and there is no state to apply them to.
            message.commit = 0;
        }
        match message.get_msg_type() {
            MessageType::MsgAppend if self.state != StateFate::Kept => return Screening::Drop,
            MessageType::MsgSnapshot if self.state == StateFate::Doomed => return Screening::Drop,
            // raft-rs would only commit the entries that it has.
            MessageType::MsgSnapshot
                if self.state == StateFate::Discarded && end_of(message.get_snapshot()).index <= raft.last_index() =>
            {
                return Screening::Drop;
            }
            MessageType::MsgAppendResponse if message.reject => {
                // raft-rs 0.7.0 lacks the fix in raft-rs #557, so a late rejection could set `next` below `matched`.
                let matched = raft.matched(MemberId(message.from));
                if message.index <= matched && message.request_snapshot == 0 {
                    return Screening::Drop;
                }
                // Search for the conflict here, so that the result can be clamped. Without a term, raft-rs takes the
                // hint as it is.
                message.reject_hint = raft.last_possible_match(message).max(matched);
                message.log_term = 0;
            }
            // A follower acknowledges its commit index without comparing entries. One of an earlier release does not
            // notice that it has another history, and raft-rs would count it as holding every future entry up to there.
            MessageType::MsgAppendResponse if message.index > raft.last_index() && message.term == raft.term() => {
                return Screening::Drop;
            }
            MessageType::MsgAppend if !message.entries.is_empty() && self.is_apply_queue_full => {
                return Screening::Backpressure;
            }
            MessageType::MsgAppend if !message.entries.is_empty() && self.is_paused => return Screening::Drop,
            MessageType::MsgAppend if self.is_joining => {
                // A joining member needs a snapshot, because the log does not hold the initial state. Rewrite the
                // append so that raft-rs learns the leader but rejects it for a missing previous entry.
                // `request_snapshot` completes the rejection.
                message.entries.clear();
                message.index = message.index.max(1);
                message.log_term = message.log_term.max(1);
            }
            MessageType::MsgTimeoutNow if self.is_installing => return Screening::Drop,
            _ => {}
        }
        // raft-rs's `batch_append` adds entries to a queued empty append without checking where that append starts.
        // After a rejection in the same step, the receiver would acknowledge an entry that it does not have.
        match message.entries.first() {
            Some(first) if first.index != message.index + 1 => Screening::Drop,
            _ => Screening::Pass,
        }
    }
}

/// Adds a snapshot request to an outgoing `message` of a joining member, if the message rejects an append.
pub fn request_snapshot(message: &mut Message) {
    if message.reject && message.get_msg_type() == MessageType::MsgAppendResponse {
        message.request_snapshot = 1;
    }
}

/// Panics if a message from `peer` has corrupted the leader's progress despite the checks.
pub fn assert_progress_is_valid(peer: MemberId, raft: &Raft) {
    if raft.leads()
        && let Some(progress) = raft.progress(peer)
    {
        assert!(
            progress.next > progress.matched,
            "raft: next {} of member {peer} is not above matched {}",
            progress.next,
            progress.matched
        );
    }
}
