//! Watches, without a server. A watch holds a position in the store's history and buffers no events. The apply thread
//! only marks the watches that match new events. Each stream reads the events when its client can receive them.
//!
//! ```text
//!   index             maps changed keys to watches, marks them and wakes their streams
//!   cursor            one watch's range, position and options
//!   encoded_events    cache of encoded events, shared by all streams
//!   held_event        a stream's reference to an encoded event, and the charge for its memory
//!   events_response   builds and fragments responses from shared events
//!   wake              batched wake-ups between threads
//! ```

mod cursor;
mod encoded_events;
mod events_response;
mod held_event;
mod index;
pub mod limits;
pub mod wake;

pub use cursor::{Cursor, EncodedPage, requested_range, watch_bytes};
pub use encoded_events::{Encodings, SharedEvents};
pub use events_response::{Chunk, Chunks, EventsResponse, Outbox, Packing};
pub use index::{Registration, Stream, Watchers};
