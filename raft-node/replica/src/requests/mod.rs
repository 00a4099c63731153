//! Tracks the requests of clients, and those that peers relay for their clients, until they have a response.
//!
//! | File | Job |
//! |---|---|
//! | `pending` | Holds this member's writes until they commit or fail |
//! | `forwarder` | Sends a follower's writes to the leader |
//! | `proposer`, `batch_delay` | Batch the leader's writes and the forwarded ones into entries |
//! | `reads`, `read` | Find a read index for each read and lease request |
//! | `leases`, `lessor` | Renew and expire leases on the leader |
//! | `lease_clock` | Carries the age of long leases from one leader to the next |

mod batch_delay;
pub mod forwarder;
mod lease_clock;
pub mod leases;
mod lessor;
pub mod pending;
pub mod proposer;
pub mod read;
pub mod reads;
