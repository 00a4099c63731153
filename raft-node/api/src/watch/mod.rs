//! Watches. A watch holds a position in the store's history and buffers no events. The apply thread only marks the
//! watches that match new events. Each stream reads the events from the store when its client can receive them.
//!
//! ```text
//!   index             maps changed keys to watches, marks them and wakes their streams
//!   session           the Watch service: the event loop of one client stream
//!   cursor            one watch's range, position and options
//!   authorization     checks a stream's permissions, also after users or roles change
//!   encoded_events    cache of encoded events, shared by all streams
//!   events_response   builds and fragments responses from shared events
//!   body              passes responses to HTTP/2 without copying large events
//! ```

mod authorization;
mod body;
mod cursor;
mod encoded_events;
mod events_response;
mod index;
pub(crate) mod session;

pub(crate) use cursor::watch_bytes;
pub use cursor::{Cursor, EncodedPage, EventOptions, requested_range};
pub use encoded_events::{Encoded, Encodings, SharedEvents};
pub use events_response::{EventsResponse, Outbox};
pub use index::{Registration, Stream, Watchers};
