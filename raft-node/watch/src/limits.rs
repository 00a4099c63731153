//! Sizes and limits of watches, with their reasons.

/// Memory of one watch without its keys: its cursor, and its entries in the index.
pub const WATCH_BYTES: usize = 600;
/// Size of a page of events that one watch reads from disk. Each page costs two thread handoffs, which take milliseconds
/// on a saturated machine. With the largest event added, a page still fits gRPC's default limit of 4 MiB per message.
pub const WATCH_CATCH_UP_BYTES: usize = 768 << 10;
/// Smaller page size that applies while unsent events exceed their share of the memory budget.
pub const WATCH_CATCH_UP_BYTES_MIN: usize = 128 << 10;
/// Memory of an encoded event without its bytes: its allocations, and its entries in a page and in the cache.
pub const ENCODED_EVENT_OVERHEAD_BYTES: usize = 128;
/// Size of the steps in which the memory of sent events is released. Each takes a lock that all streams share.
pub const WATCH_CHARGE_BYTES: usize = 64 << 10;
/// Response bytes at which a watch stream ends an event-loop iteration. A stream with a stalled client buffers at most
/// this many bytes plus one response.
pub const WATCH_ITERATION_BYTES: usize = 16 << 10;
/// Maximum bytes that a watch stream copies into one HTTP/2 chunk. This equals the largest frame that clients accept by
/// default. An event of this size or more is sent without a copy.
pub const WATCH_CHUNK_BYTES: usize = 16 << 10;
/// Smaller chunk size that replaces `WATCH_CHUNK_BYTES` while the unsent chunks of all streams total at least
/// `WATCH_COPIED_BYTES`, or their share of the memory budget. At this size, 10,000 stalled clients with 2 chunks each
/// add 20 MB.
pub const WATCH_CHUNK_BYTES_MIN: usize = 1 << 10;
pub const WATCH_COPIED_BYTES: usize = 32 << 20;
/// Size of the cache of recently encoded events, not counting older events that streams still reference. The cache
/// spans many pages, because streams that read the same events are usually within a few pages of each other.
pub const WATCH_RECENT_BYTES: usize = 4 << 20;
pub const WATCH_RECENT_EVENTS: usize = 2 << 10;
