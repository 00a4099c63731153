//! The steps that copy keys. `plan` decides when each runs.
//!
//! ```text
//!   source --feed--> link --Follow RPC, or one transaction per revision--> target
//!                     ^                                                      |
//!                     +------------------ compare events -------feed---------+
//! ```
//! An empty destination is first filled from a snapshot (`fill`). It then replays the source's changes under the same
//! revisions, so that clients can resume where they left off. A cluster that is in use gets an `arrival` instead.

pub mod archived;
pub mod arrival;
mod compaction;
pub mod compare;
mod deletes;
pub mod download;
pub mod etcd;
mod feed;
pub mod fill;
mod heartbeat;
mod history;
pub mod leases;
mod limits;
pub mod link;
mod moves_of_source;
pub mod pages;
mod refill;
mod request_size;
pub mod rounds;
pub mod spool;
pub mod standby;
mod target;
mod transaction;
pub mod users;
