//! Refuses a delete that may not fit on some member's disk. Once committed, it would stop that member at every start.
//!
//! A member without a NOSPACE alarm keeps room for deleting all keys, up to [`DELETES_BYTES_MAX`]. Beyond that limit, or
//! during an alarm, members poll each other's room. Requests are measured only while deleting all keys would not fit.

pub mod expiry;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use host::disks::DELETES_BYTES_MAX;
use kv::{Deletion, Principal};
use proto::{
    Error,
    etcdserverpb::AlarmType,
    node::{Command, command::Op},
};
use tokio::time::{Instant, sleep};

use crate::{limits::SPACE_POLL_EVERY, node::Node};

/// Path on the peer port that returns [`DeleteSpace::own_room`].
pub const PAGE: &str = "/delete-room";
/// Bytes that a delete may write without any room, so that a full disk can be emptied in steps. It is divided by the
/// number of retained revisions, so a series of deletes stops until the next compaction.
const SMALL_DELETE_BYTES: u64 = 2 << 20;
/// Number of [`SPACE_POLL_EVERY`] intervals between polls of the peers while there is no alarm.
const QUIET_POLL_TICKS: u32 = 20;

/// The disk space that deletes need and have, in bytes.
pub struct DeleteSpace {
    /// An upper bound for deleting all keys.
    pub all_keys: AtomicU64,
    /// This member's room, minus the deletes since it was measured.
    pub own_room: AtomicU64,
    /// The least room of a peer, minus the deletes since it was polled.
    peer_room: AtomicU64,
    in_flight: AtomicU64,
    /// Number of leases that cannot expire for lack of room.
    pub postponed_leases: AtomicU64,
}

impl DeleteSpace {
    pub fn new() -> Self {
        Self {
            all_keys: 0.into(),
            own_room: u64::MAX.into(),
            peer_room: u64::MAX.into(),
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
        self.own_room.load(Relaxed).min(self.peer_room.load(Relaxed))
    }

    /// Claims `bytes` of the room, which counts as at least `room_min`.
    fn claim(&self, bytes: u64, room_min: u64) -> Result<Claim<'_>, Error> {
        let room = self.room().max(room_min);
        let add = |claimed: u64| (bytes <= room.saturating_sub(claimed)).then_some(claimed + bytes);
        match self.in_flight.fetch_update(Relaxed, Relaxed, add) {
            Ok(_) => Ok(Claim { space: self, bytes }),
            Err(claimed) => Err(Error::ResourceExhausted(format!(
                "dipper: deleting these keys needs {} KiB of disk space, and a member has only {} KiB for it: compact, \
                 wait 10 s, and delete fewer keys at a time, or enlarge the disk",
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
        for room in [&self.space.own_room, &self.space.peer_room] {
            let _ = room.fetch_update(Relaxed, Relaxed, spend);
        }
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
            let small_bytes = match &deletions[..] {
                [only] if only.is_single_key() => SMALL_DELETE_BYTES.max(bytes),
                _ => SMALL_DELETE_BYTES,
            };
            let revisions = view.revision().abs_diff(view.compact_revision()) + 1;
            Ok::<_, Error>((bytes, small_bytes / revisions))
        };
        let (bytes, room_min) = node.blocking(measure).await??;
        self.claim(bytes, room_min)
    }
}

/// Keeps track of the peers' room. A peer that does not respond restricts nothing.
pub async fn poll_peers(node: Arc<Node>, space: Arc<DeleteSpace>) {
    for tick in (0..QUIET_POLL_TICKS).cycle() {
        sleep(SPACE_POLL_EVERY).await;
        let alarms = node.latest().alarms();
        let has_alarm = alarms.iter().any(|row| row.alarm == AlarmType::Nospace as i32);
        let all_keys = space.all_keys.load(Relaxed);
        if !has_alarm && all_keys <= DELETES_BYTES_MAX {
            space.peer_room.store(u64::MAX, Relaxed);
        } else if has_alarm || tick == 0 || space.room() < all_keys {
            let pages = node.request_from_peers(|peer| peer.page(PAGE)).await;
            let rooms = pages.into_values().filter_map(|page| page.ok()?.parse().ok());
            space.peer_room.store(rooms.min().unwrap_or(u64::MAX), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;

    #[test]
    fn a_finished_delete_counts_until_the_own_disk_is_measured_again() {
        let space = DeleteSpace::new();
        space.own_room.store(100, Relaxed);
        drop(space.claim(60, 0).unwrap());
        assert!(space.claim(60, 0).is_err());
    }

    #[test]
    fn deletes_in_flight_and_in_a_row_share_the_room() {
        let space = DeleteSpace::new();
        space.peer_room.store(100, Relaxed);
        let first = space.claim(60, 0).unwrap();
        assert!(space.claim(60, 0).is_err());
        drop(first);
        assert!(space.claim(60, 0).is_err());
        assert!(space.claim(40, 0).is_ok());
        let _small = space.claim(10, 10).unwrap();
        assert!(space.claim(1, 10).is_err());
        assert!(space.claim(0, 0).is_ok());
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
            space.own_room.store(reserves * DELETES_BYTES_MAX, Relaxed);
            let ops = [delete("b"), delete(""), Op::Put(PutRequest::default())];
            assert_eq!(ops.map(|op| space.must_measure(&op)), expected);
        }
    }
}
