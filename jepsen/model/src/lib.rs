//! A model check of rollback detection, automatic membership and forced recovery together, with Stateright.
//!
//! Raft itself is modelled coarsely: an election, or a round of replication to one follower, is one step. Every recovery
//! decision is made by the function that a real member calls. The model only supplies the code around those functions.
//!
//! | File | Job |
//! |---|---|
//! | `scenarios` | Names the bounds: which faults happen in which order, and how far steps are reordered |
//! | `search` | Connects the model to Stateright |
//! | `rules`, `ledger` | Check the invariants against facts that no member can see |
//! | `faults` | Accidents, and an operator's actions |
//! | `steps` | Lists the members' steps, which are in `raft`, `rollback`, `auto` and `force` |
//! | `world`, `log`, `reports` | The state, and its conversion to the arguments of the real functions |
//!
//! The model leaves out damaged files, log truncation, wrong clocks, earlier releases, two running copies of one disk,
//! and messages that arrive late. The simulator in `jepsen` runs the real `Replica` instead.

mod auto;
mod faults;
mod force;
mod ledger;
mod log;
mod raft;
mod reports;
mod rollback;
mod rules;
mod scenarios;
mod search;
mod set;
mod steps;
mod world;

pub use self::{
    ledger::Loss,
    rules::{Event, Rule},
    scenarios::{LARGE, SMALL, Scenario},
    search::{Outcome, check},
};

/// A search spends much of its time on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
