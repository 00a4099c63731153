//! Refuses a delete for which no quorum has disk space. Once committed, it would pause those members before they could
//! compact.
//!
//! Members that accept puts keep room for deleting all keys, up to [`DELETES_BYTES_MAX`]. Requests are measured only
//! while deleting all keys would not fit.

pub mod expiry;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use host::resources::disks::DELETES_BYTES_MAX;
use kv::{Deletion, Principal};
use proto::{
    Error,
    node::{Command, command::Op},
};
use tokio::time::Instant;

use crate::node::Node;

/// The disk space that deletes need and have, in bytes.
pub struct DeleteSpace {
    /// An upper bound for deleting all keys.
    pub all_keys: AtomicU64,
    /// The room of a quorum, minus the deletes since it was read.
    pub room: AtomicU64,
    in_flight: AtomicU64,
    /// Number of leases that cannot expire for lack of room.
    pub postponed_leases: AtomicU64,
}

impl DeleteSpace {
    pub fn new() -> Self {
        Self {
            all_keys: 0.into(),
            room: u64::MAX.into(),
            in_flight: 0.into(),
            postponed_leases: 0.into(),
        }
    }

    /// Returns whether `op` must pass [`Self::admit`]. Deletes of single keys fill a disk no faster than puts,
    /// so they are exempt until the reserve is in use.
    pub fn must_measure(&self, op: &Op) -> bool {
        let room = self.room();
        let may_not_fit = |deletion: &Deletion| room < DELETES_BYTES_MAX || !deletion.is_single_key();
        room < self.all_keys.load(Relaxed) && Deletion::of(op).iter().any(may_not_fit)
    }

    fn room(&self) -> u64 {
        self.room.load(Relaxed)
    }

    /// Claims `bytes` of the room.
    fn claim(&self, bytes: u64) -> Result<Claim<'_>, Error> {
        let room = self.room();
        let add = |claimed: u64| (bytes <= room.saturating_sub(claimed)).then_some(claimed + bytes);
        match self.in_flight.try_update(Relaxed, Relaxed, add) {
            Ok(_) => Ok(Claim { space: self, bytes }),
            Err(claimed) => Err(Error::ResourceExhausted(format!(
                "dipper: deleting these keys needs {} KiB of disk space, and the cluster has only {} KiB for it: \
                 compact, wait 10 s, and delete fewer keys at a time, or enlarge the disks",
                bytes.div_ceil(1024),
                room.saturating_sub(claimed) / 1024
            ))),
        }
    }
}

/// The space of a delete that is in flight.
pub struct Claim<'a> {
    space: &'a DeleteSpace,
    bytes: u64,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let spend = |room: u64| Some(room.saturating_sub(self.bytes));
        let _ = self.space.room.try_update(Relaxed, Relaxed, spend);
        self.space.in_flight.fetch_sub(self.bytes, Relaxed);
    }
}

impl DeleteSpace {
    /// Measures the deletes of `op`, which `command` holds, and claims their space.
    pub async fn admit(&self, node: &Node, command: &Command, op: Op, deadline: Instant) -> Result<Claim<'_>, Error> {
        // This also waits for committed deletes that have no claim here: those of other members and of canceled calls.
        let view = node.read_index(deadline).await?;
        let user = Principal {
            name: command.user.clone(),
            revision: command.auth_revision,
        };
        let all_keys = self.all_keys.load(Relaxed);
        let measure = move || {
            view.auth()
                .may(&user, &op, &|lease, ranges| view.is_attached_within(lease, ranges))?;
            let deletions = Deletion::of(&op);
            // Overlapping ranges are counted twice, but are not scanned without end.
            let mut bytes = 0;
            for deletion in &deletions {
                if bytes <= all_keys {
                    bytes += view.delete_bytes(deletion);
                }
            }
            Ok::<_, Error>(bytes)
        };
        self.claim(node.blocking(measure).await??)
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;

    #[test]
    fn deletes_in_flight_and_in_a_row_share_the_room() {
        let space = DeleteSpace::new();
        space.room.store(100, Relaxed);
        let first = space.claim(60).unwrap();
        assert!(space.claim(60).is_err());
        drop(first);
        assert!(space.claim(60).is_err());
        assert!(space.claim(40).is_ok());
        assert!(space.claim(1).is_err());
        assert!(space.claim(0).is_ok());
    }

    #[test]
    fn only_deletes_that_may_not_fit_are_measured() {
        let delete = |end: &'static str| {
            Op::DeleteRange(DeleteRangeRequest {
                key: "a".into(),
                range_end: end.into(),
                prev_kv: false,
            })
        };
        let space = DeleteSpace::new();
        space.all_keys.store(2 * DELETES_BYTES_MAX, Relaxed);
        for (reserves, expected) in [(2, [false; 3]), (1, [true, false, false]), (0, [true, true, false])] {
            space.room.store(reserves * DELETES_BYTES_MAX, Relaxed);
            let ops = [delete("b"), delete(""), Op::Put(PutRequest::default())];
            assert_eq!(ops.map(|op| space.must_measure(&op)), expected);
        }
    }
}
