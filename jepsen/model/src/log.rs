//! Log entries, and the member table that applying them yields.

use std::fmt;

use crate::set::Set;

/// A member ID. The IDs that a host takes are its number plus multiples of [`HOSTS_MAX`], so they do not depend on the
/// order in which hosts take them.
pub type Id = usize;

pub const HOSTS_MAX: usize = 5;

pub fn host_of(id: Id) -> usize {
    id % HOSTS_MAX
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    pub term: u8,
    /// The term's random ID. It counts the leaders of this term number.
    pub term_id: u8,
    pub op: Op,
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.term, char::from(b'a' - 1 + self.term_id))?;
        match self.op {
            Op::Empty => Ok(()),
            op => write!(f, ":{op:?}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    Empty,
    Write,
    /// Adds a learner, at its host's second address or not.
    Add(u8, bool),
    Promote(u8),
    Dismiss(u8),
    Remove(u8),
    Move(u8, bool),
}

impl Op {
    pub fn changes_table(self) -> bool {
        !matches!(self, Self::Empty | Self::Write)
    }
}

/// Returns the number of entries that both logs start with.
pub fn shared_len(a: &[Entry], b: &[Entry]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Table {
    pub voters: Set,
    pub learners: Set,
    pub removed: Set,
    pub dismissed: Set,
    /// The members that are listed at their host's second address.
    pub moved: Set,
}

impl Table {
    pub fn members(&self) -> Set {
        Set(self.voters.0 | self.learners.0)
    }

    /// Returns whether member `id` is listed and is not draining.
    pub fn is_staying(&self, id: Id) -> bool {
        self.members().has(id) && !self.dismissed.has(id)
    }

    /// Returns whether the members for which `counts` holds are a quorum.
    pub fn is_quorum(&self, mut counts: impl FnMut(Id) -> bool) -> bool {
        self.voters.iter().filter(|id| counts(*id)).count() > self.voters.len() / 2
    }

    /// Returns the table after `op`, which is unchanged if `kv/src/store/apply/members.rs` rejects the change.
    #[must_use]
    pub fn after(mut self, op: Op) -> Self {
        let members = self.members();
        match op {
            Op::Add(id, is_moved) => {
                let id = Id::from(id);
                let is_taken = |other| host_of(other) == host_of(id) && self.moved.has(other) == is_moved;
                if !members.has(id) && !self.removed.has(id) && !members.iter().any(is_taken) {
                    self.learners.put(id, true);
                    self.moved.put(id, is_moved);
                }
            }
            Op::Promote(id) if self.learners.has(id.into()) => {
                self.learners.put(id.into(), false);
                self.voters.put(id.into(), true);
            }
            Op::Dismiss(id) if members.has(id.into()) => self.dismissed.put(id.into(), true),
            Op::Remove(id) if members.has(id.into()) && self.voters != Set::of(id.into()) => {
                for set in [
                    &mut self.voters,
                    &mut self.learners,
                    &mut self.dismissed,
                    &mut self.moved,
                ] {
                    set.put(id.into(), false);
                }
                self.removed.put(id.into(), true);
            }
            Op::Move(id, is_moved) if members.has(id.into()) => {
                let is_taken = |other| host_of(other) == host_of(id.into()) && self.moved.has(other) == is_moved;
                if !members.iter().any(is_taken) {
                    self.moved.put(id.into(), is_moved);
                }
            }
            _ => {}
        }
        self
    }

    /// Returns the table after `Store::keep_only`.
    #[must_use]
    pub fn only(self, id: Id) -> Self {
        let own = Set::of(id);
        Self {
            voters: own,
            removed: Set((self.removed.0 | self.members().0) & !own.0),
            moved: Set(self.moved.0 & own.0),
            ..Self::default()
        }
    }
}
