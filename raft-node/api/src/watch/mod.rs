//! The Watch service. Cursors and the index of watches are in `dipper_watch`.
//!
//! ```text
//!   session           the event loop of one client stream
//!   authorization     checks a stream's permissions, also after users or roles change
//!   body              passes responses to HTTP/2 without copying large events
//! ```

mod authorization;
mod body;
pub(crate) mod session;

pub use dipper_watch::Watchers;
