//! Tells the user which keys a command has left out, because they have moved to another cluster.

use std::time::Duration;

use bytes::Bytes;
use dipper_client::{
    Client, Error,
    follow::{ListMovedResponse, PrefixMove},
};
use display::escape;
use proto::{KeyRange, Prefixes};

use super::past::is_unsupported;
use crate::{args::program::print_remark, output::go_format::quoted};

/// Maximum time by which the request for the moves delays a command.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the prefixes that have left the cluster or arrived in it. etcd has none, and release 0.6 does not list them.
pub async fn list(client: &Client) -> Result<ListMovedResponse, Error> {
    match client.move_list().await {
        Err(error) if is_unsupported(&error) => Ok(ListMovedResponse::default()),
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

/// Returns the range of all keys.
pub fn all_keys() -> KeyRange {
    KeyRange::From(Bytes::new())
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
