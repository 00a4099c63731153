//! The queue that carries write results from the driver to an operations stream.

use dipper_watch::wake::WakeQueue;
use kv::Response;
use proto::Error;

/// The ID under which a write was submitted, and its result.
pub type Written = (u64, Result<Response, Error>);

/// The undelivered write results of one stream. Bounded by the stream's limit on operations in flight.
pub type Mailbox = WakeQueue<Written>;
