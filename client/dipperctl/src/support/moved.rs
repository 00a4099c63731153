//! Tells the user which keys a command has left out, because they have moved to another cluster.

use std::time::Duration;

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error,
    follow::{ListMovedResponse, PrefixMove},
};
use display::escape;
use proto::{KeyRange, Prefixes};

use crate::{args::program::print_remark, output::go_format::quoted};

/// Maximum time by which the request for the moves delays a command.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the prefixes that have left the cluster or arrived in it. etcd has none, and release 0.6 does not list them.
pub async fn list(client: &Client) -> Result<ListMovedResponse, Error> {
    match client.move_list().await {
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(ListMovedResponse::default()),
        result => result,
    }
}

/// Prints the moved prefixes within `ranges`, and returns them. The command does not depend on this, so errors are ignored.
pub async fn print_left_out(client: &Client, ranges: &[KeyRange]) -> Prefixes {
    if ranges.iter().all(|range| matches!(range, KeyRange::Key(_))) {
        return Prefixes::default();
    }
    let mut moved = list(&client.with_deadline(TIMEOUT)).await.unwrap_or_default().moved;
    moved.retain(|moved| ranges.iter().any(|range| spans(range, &moved.prefix)));
    for moved in &moved {
        print_remark(&describe(&moved.prefix, &moved.destination));
    }
    Prefixes::new(moved.into_iter().map(|moved| moved.prefix))
}

/// Prints the prefixes of a backup's `moves` that are within `range`.
pub fn print_left_out_of_backup(moves: &[PrefixMove], range: &KeyRange) {
    for moved in moves {
        for prefix in moved.prefixes.iter().filter(|prefix| spans(range, prefix)) {
            print_remark(&describe(prefix, &moved.destination));
        }
    }
}

/// Prints the prefixes that a new snapshot of the cluster cannot restore.
pub async fn print_for_snapshot(client: &Client) {
    for moved in list(&client.with_deadline(TIMEOUT)).await.unwrap_or_default().moved {
        print_not_in_snapshot(&moved.prefix, &moved.destination, moved.has_copy);
    }
}

/// Prints that the keys with `prefix` need a snapshot of their own cluster.
pub fn print_not_in_snapshot(prefix: &[u8], destination: &str, has_copy: bool) {
    let content = if has_copy {
        "holds only their old copy, which a restored cluster does not serve"
    } else {
        "does not hold them"
    };
    print_remark(&format!(
        "The keys with the prefix {} are in the cluster at {}, which needs its own snapshot. This one {content}",
        quoted(prefix),
        escape(destination)
    ));
}

/// Returns a key of `range` whose history begins last, and the revision at which it arrived, or 0. The cluster has the
/// whole range at the revisions at which it has that key.
pub async fn youngest_key(client: &Client, range: &KeyRange) -> (Bytes, i64) {
    let mut arrived = list(&client.with_deadline(TIMEOUT)).await.unwrap_or_default().arrived;
    arrived.retain(|arrived| spans(range, &arrived.prefix));
    match arrived.into_iter().max_by_key(|arrived| arrived.revision) {
        Some(last) => (last.prefix.max(range.from().clone()), last.revision),
        None => (range.from().clone(), 0),
    }
}

/// Returns whether `range` has a key with `prefix`.
pub fn spans(range: &KeyRange, prefix: &Bytes) -> bool {
    Prefixes::new([prefix.clone()]).overlapping(range).is_some()
}

/// Returns the sentence for a prefix that was left out.
pub fn describe(prefix: &[u8], destination: &str) -> String {
    format!(
        "The keys with the prefix {} are left out: they are in the cluster at {}",
        quoted(prefix),
        escape(destination)
    )
}
