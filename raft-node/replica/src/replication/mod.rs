//! Moves entries and snapshots to this member's disk, to the followers and to the apply thread.
//!
//! | File | Decides |
//! |---|---|
//! | `durability` | what to write to the log, and which messages must wait for the fsync |
//! | `apply_queue` | when the apply thread has too many entries |
//! | `flow_control` | how much the leader sends to each follower |
//! | `retention` | how much of the log to keep |
//! | `space` | which writes a quorum has disk space for, and whether this member pauses |
//! | `snapshots`, `checkpoints` | which snapshots to create, send, install and discard |
//! | `rollback` | whether this member has lost data that it acknowledged |
//! | `history` | whether a peer has another history, and whether this member's was abandoned |
//! | `guards` | which messages raft-rs must not see |

pub mod apply_queue;
mod checkpoints;
pub mod durability;
pub mod flow_control;
pub mod guards;
pub mod history;
pub mod retention;
pub mod rollback;
pub mod snapshots;
pub mod space;
