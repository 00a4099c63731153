//! The deterministic core of a member: raft-rs, and the client requests that are waiting for Raft.
//!
//! A [`Replica`] turns [`Input`]s into an [`Output`]. It has no I/O, clock, threads or randomness, so the same inputs
//! always give the same outputs. Time and the completion of disk writes are inputs, which lets a simulator crash a
//! member between a write and its fsync. The outputs are executed by the driver (the threads of a real member) or by
//! the simulator. Both create their replica through `startup_replay.rs`.
//!
//! ```text
//!   step(now, inputs) -> Output    handles the inputs; returns what to send, write, apply and respond
//!     frames      to peers, in order per lane        committed   to the apply thread, with their waiters
//!     writes      to the log thread; then            answers     to the waiting requests
//!                 Input::Persisted
//!   idle() -> Idle                 which inputs can be deferred, and until when
//! ```
//!
//! Each concern is a type with private state, which takes facts and returns decisions. `replica` only connects them.
//! A folder imports only from those below it:
//!
//! | Folder | Job |
//! |---|---|
//! | `replica` | Passes each input to the concerns, in a fixed order |
//! | `membership` | Keeps the member table, and checks and proposes changes to it |
//! | `requests` | Tracks client writes, reads and leases until they have a response |
//! | `elections` | Decides when to campaign, to step down and to transfer leadership |
//! | `replication` | Moves entries and snapshots to the disk, the followers and the apply thread |
//! | `consensus` | Wraps raft-rs, and is the only module that touches its state |

pub mod auto;
mod config;
mod consensus;
mod disk_space;
mod elections;
mod input;
pub mod limits;
pub mod log;
mod member_id;
mod membership;
mod mix;
mod outbox;
mod output;
pub mod quorum_loss;
mod replica;
mod replication;
mod requests;
mod startup_replay;
mod status;
#[cfg(test)]
mod tests;
mod time;

pub use config::{Derived, QueueBytes, ReplicaConfig};
pub use consensus::{codec::decode_message, extend_with_log};
pub use disk_space::{DiskSpace, FreeSpace, PAUSE_FREE_BYTES, Pause};
pub use elections::{
    timing::{request_timeout, scale_timeout},
    unanimous::{Standing, unanimous_term},
};
pub use input::{Idle, Input, forwarded_writes, is_heartbeat_response_frame};
pub use member_id::MemberId;
pub use membership::{
    admission::{joined_later, member_ids},
    table::initial_membership,
};
pub use mix::mix;
pub use output::{Answer, Committed, Install, LEASE_UNDECIDED, Outgoing, Output, SnapshotToSend, Watermarks, Write};
pub use replica::{PAUSED, PAUSED_WITHOUT_STATE, Replica};
pub use replication::{
    history::{Kinship, kinship},
    rollback::{covers, has_lost},
};
pub use startup_replay::{
    check_log_continues, log_start_after_install, recover, replay, replay_changes_members_or_alarms,
};
pub use status::{Departure, LearnerProgress, RaftStatus, Role};
pub use time::Time;
