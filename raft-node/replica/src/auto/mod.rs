//! The decisions of automatic membership (`--initial-cluster-state auto`). Real members and the simulator share them.
//!
//! Every member is configured with the same list of *declared* members. Members never send each other commands. Each
//! serves a report of its own state, polls the reports of the declared members, and acts only on itself or, as leader,
//! through the Raft log. A missing report never causes an action.
//!
//! ```text
//!                  all are empty: found
//!          Empty ----------------------------------> Running ----------------> Damaged
//!            ^     the leader adds it as a learner      |    a file is corrupt    |
//!            |                                          v                         | the leader removes it
//!            +-------------------------------------- Removed <--------------------+
//!                  sets its data aside
//! ```
//! An empty member chooses its own random ID and stores it. It may join once a member table lists that ID. A member
//! that loses its disk also loses the ID, so it can never take the place of a member that has voted.

mod leader;
mod leaving;
mod member;
mod poll;
#[cfg(test)]
mod tests;

pub use self::{
    leader::{Removal, RepairClock, Step, next_steps},
    leaving::{Disposal, Fate, dispose, fate, is_removal_void, is_removed, may_record_removal},
    member::{EmptyPlan, NO_USABLE_DATA, Wait, has_leader, is_abandoned, plan_empty, repair_delay},
    poll::{Poll, is_at},
};
