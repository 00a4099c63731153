//! A member of a Dipper cluster: the library behind the binary `dipper`.
//!
//! ```text
//!   driver/   the threads          api      (crate) client API               replica  (crate) Raft logic and the log
//!   peer/     member to member     host     (crate) directories, disks       kv       (crate) the state machine
//! ```
//! `node/` assembles these parts according to `config/`. `process` runs the member, from parsing flags to the exit
//! code, and `ending/` decides how it ends.

pub mod allocator;
pub mod config;
pub mod driver;
pub mod ending;
pub mod inbox;
pub mod limits;
pub mod log_output;
pub mod node;
pub mod peer;
pub mod process;
mod sync;
