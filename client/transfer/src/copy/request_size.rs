//! The size of the requests to the destination.

use dipper_client::follow::ArchivedEvent;
use prost::Message;

/// Target request size. It fits in the allowance for gRPC overhead, so a member accepts it with any
/// `--max-request-bytes`.
pub const REQUEST_BYTES: usize = 400 << 10;

/// Maximum number of events in a revision that is sent without merging deletes: etcd's default `--max-txn-ops`.
pub const REVISION_EVENTS_MAX: usize = 128;

pub fn encoded_len(events: &[ArchivedEvent]) -> usize {
    events.iter().map(Message::encoded_len).sum()
}
