//! Tracks which members are receiving the current checkpoint of the state machine as a snapshot. Only one checkpoint
//! exists at a time, and all lagging members share it. Its files are removed when the last transfer ends.

use std::collections::BTreeSet;

use crate::{log::EntryId, member_id::MemberId};

/// The current checkpoint, and the obsolete ones that can be removed.
pub(super) struct Checkpoints {
    number: u64,
    is_being_created: bool,
    made_at: Option<EntryId>,
    sending_to: BTreeSet<MemberId>,
    unneeded: Vec<u64>,
}

impl Checkpoints {
    /// Creates a tracker that numbers checkpoints upwards from `first + 1`. `first` must be random so that numbers do
    /// not repeat across members and restarts, because a receiver uses the number to resume a transfer.
    pub fn new(first: u64) -> Self {
        Self {
            number: first,
            is_being_created: false,
            made_at: None,
            sending_to: BTreeSet::new(),
            unneeded: Vec::new(),
        }
    }

    /// Starts a new checkpoint and returns its number. Returns `None` if the previous checkpoint is still being created
    /// or sent.
    pub fn begin(&mut self) -> Option<u64> {
        if self.is_being_created || !self.sending_to.is_empty() {
            return None;
        }
        self.forget();
        self.number += 1;
        self.is_being_created = true;
        Some(self.number)
    }

    /// Records that the checkpoint is complete and ends at entry `at`.
    pub fn made(&mut self, at: EntryId) {
        self.is_being_created = false;
        self.made_at = Some(at);
    }

    /// Records the start of a transfer to member `to`. Returns the number of the checkpoint that ends at entry `at`, or
    /// `None` if that checkpoint no longer exists.
    pub fn send(&mut self, to: MemberId, at: EntryId) -> Option<u64> {
        if self.made_at != Some(at) {
            return None;
        }
        self.sending_to.insert(to);
        Some(self.number)
    }

    /// Records that the transfer to `to` has succeeded or failed.
    pub fn sent(&mut self, to: MemberId) {
        self.sending_to.remove(&to);
        if self.sending_to.is_empty() {
            self.forget();
        }
    }

    /// Takes the numbers of the checkpoints whose files can be removed.
    pub fn take_unneeded(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unneeded)
    }

    fn forget(&mut self) {
        self.unneeded.extend(self.made_at.take().map(|_| self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: EntryId = EntryId { index: 7, term: 2 };

    #[test]
    fn checkpoint_is_kept_until_last_transfer_ends() {
        let mut checkpoints = Checkpoints::new(40);
        assert_eq!(checkpoints.begin(), Some(41));
        assert_eq!(checkpoints.begin(), None, "one at a time");
        assert_eq!(
            checkpoints.send(MemberId(1), AT),
            None,
            "the checkpoint is not complete yet"
        );
        checkpoints.made(AT);
        assert_eq!(
            (checkpoints.send(MemberId(1), AT), checkpoints.send(MemberId(2), AT)),
            (Some(41), Some(41))
        );
        checkpoints.sent(MemberId(1));
        assert_eq!((checkpoints.begin(), checkpoints.take_unneeded()), (None, vec![]));
        checkpoints.sent(MemberId(2));
        assert_eq!(checkpoints.take_unneeded(), [41]);
        assert_eq!(checkpoints.send(MemberId(1), AT), None, "its files are gone");
    }

    #[test]
    fn new_checkpoint_replaces_checkpoint_that_was_never_sent() {
        let mut checkpoints = Checkpoints::new(40);
        checkpoints.begin();
        checkpoints.made(AT);
        assert_eq!((checkpoints.begin(), checkpoints.take_unneeded()), (Some(42), vec![41]));
    }
}
