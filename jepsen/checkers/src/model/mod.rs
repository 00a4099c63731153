//! An executable specification of etcd, without network, disk or clock.
//!
//! ```text
//!   Timeline   every version of every key, by revision     timeline.at(7) is the state at revision 7
//!   execute    (state, request) -> (reply, events)         a pure function
//!   Etcd       Timeline + leases + compaction              the store as a sequential client sees it
//! ```
//!
//! The model is written from etcd's specification and shares no code with `kv`, so that the two do not share bugs. It
//! omits features that histories do not record: users, alarms and sorting.

mod etcd;
mod execute;
mod timeline;

pub use etcd::Etcd;
pub use execute::{Effect, Refusal, execute, revision_of, validate};
pub use timeline::{FIRST_REVISION, Snapshot, Timeline, contains};
