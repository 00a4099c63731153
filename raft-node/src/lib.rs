//! A member of a Dipper cluster: the library behind the binary `dipper`.
//!
//! ```text
//!   driver/   the threads          api      (crate) wait and translate       replica  (crate) a member as a value, and its log
//!   peer/     member to member     host     (crate) directories, disks       kv       (crate) the state machine
//! ```
//! `node/` puts them together, as `config/` says, and `process` runs that from the flags to the exit code.

pub mod allocator;
pub mod config;
pub mod driver;
pub mod inbox;
pub mod limits;
pub mod log_output;
pub mod node;
pub mod peer;
pub mod process;
