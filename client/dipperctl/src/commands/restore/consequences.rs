//! Prints what a restore would do: the two states, their differences, the leases, the revision and the pause.

use std::time::Duration;

use dipper_client::restore::RestoreStatusResponse;
use display::{bytes, escape, seconds};
use kv::backup::{Summary, Tally};
use proto::{Prefixes, node::PrefixMoves};
use transfer::restore::{
    is_cleared,
    plan::{Request, Route},
};

use super::backup::Backup;
use crate::output::{counted, print_note};

/// The length at which the name of a key is cut.
const EXAMPLE_BYTES_MAX: usize = 100;
/// The costs of a pause, fitted to `make bench NAME=restore` on a machine of 2 cores.
const PAUSE_SECONDS_MIN: f64 = 0.2;
const SECONDS_PER_CHANGE: f64 = 20e-6;
const SECONDS_PER_STAGED_GB: f64 = 6.0;
/// For the route that saves, clears and loads the whole store: twice that of release 0.7, which did not import it too.
const SECONDS_PER_STORED_GB: f64 = 32.0;

/// Prints both states.
pub fn print_states(status: &RestoreStatusResponse, backup: &Backup) {
    let view = backup.state.view();
    let header = status.header.unwrap_or_default();
    print_note(&format!(
        "The backup is of {}. It has {} ({}) and {}, at revision {}{}",
        backup.origin.describe(),
        counted(view.keys_total(), "key"),
        bytes(view.live_bytes()),
        counted(view.leases_total() as u64, "lease"),
        view.revision(),
        backup.time
    ));
    let state = match &status.restore {
        Some(restore) if restore.id == 0 => "is new, and awaits a restore".to_owned(),
        Some(restore) if is_cleared(status) => format!(
            "is closed by an unfinished restore of {}, which this one replaces",
            escape(&restore.source)
        ),
        _ => format!(
            "has {} ({}) and {}, at revision {}",
            counted(status.keys, "key"),
            bytes(status.live_bytes),
            counted(status.leases_total, "lease"),
            header.revision
        ),
    };
    print_note(&format!("Cluster {:016x} {state}", header.cluster_id));
    if let Some(other) = &status.staging {
        print_note(&format!(
            "Warning: another restore has staged {}. Unless its command has stopped, this one makes it fail",
            bytes(other.bytes)
        ));
    }
}

/// Prints the changes to keys and leases.
pub fn print_changes(route: Route, summary: &Summary, request: &Request) {
    if route != Route::Empty {
        print_note(&format!(
            "The restore discards the cluster's history, and:\n  deletes {}\n  reverts {}\n  recreates {}",
            describe(&summary.deleted),
            describe(&summary.reverted),
            describe(&summary.recreated)
        ));
    }
    if summary.kept.count > 0 {
        let kept = describe(&summary.kept);
        print_note(&format!("Short leases and locks keep their present {kept}"));
    }
    if summary.omitted.count > 0 {
        let advice = if route == Route::Empty {
            ". --short-leases keep restores them"
        } else {
            ""
        };
        let omitted = describe(&summary.omitted);
        print_note(&format!(
            "The backup's short leases and locks do not return, with {omitted}{advice}"
        ));
    }
    if summary.ended_ttls.is_empty() {
        return;
    }
    print_note(&format!(
        "{} can no longer be renewed afterwards, so that the holders start over. Their keys stay for one TTL",
        counted(summary.ended_ttls.len() as u64, "lease")
    ));
    let noticed = Request::holders_notice_after(&summary.ended_ttls);
    if noticed > request.lock_wait {
        print_note(&format!(
            "Warning: a holder may take {} to find out, and can write what it has cached until then. --lock-wait \
             keeps the cluster closed for up to {}",
            seconds(noticed.as_secs_f64()),
            seconds(request.lock_wait.as_secs_f64())
        ));
    }
}

/// Says what becomes of the prefixes that have moved in either state.
pub fn print_moves(route: Route, own: &PrefixMoves, saved: &PrefixMoves) {
    let adopts = route == Route::Empty && own.last_id == 0;
    let kept = if adopts { saved } else { own };
    for moved in &kept.moves {
        print_note(&format!(
            "The keys with the prefix {} are in the cluster at {}, and are not restored",
            Prefixes::from(&moved.prefixes[..]),
            escape(&moved.destination)
        ));
    }
    let kept = Prefixes::new(kept.moves.iter().flat_map(|moved| moved.prefixes.iter().cloned()));
    for moved in saved.moves.iter().filter(|moved| moved.is_confirmed) {
        let prefixes = Prefixes::from(&moved.prefixes[..]);
        if prefixes.as_slice().iter().all(|prefix| kept.contains(prefix)) {
            continue;
        }
        let result = match route {
            Route::Empty => "gets only the old copy that the backup may have",
            Route::Staged | Route::Upgrading => "leaves them as they are",
        };
        print_note(&format!(
            "Warning: the keys with the prefix {prefixes} were in the cluster at {} when the backup was made. This \
             cluster serves them now, and {result}",
            escape(&moved.destination)
        ));
    }
}

/// Prints what the clients notice: the pause, and a large step of the revision.
pub fn print_effects(route: Route, status: &RestoreStatusResponse, summary: &Summary, request: &Request) {
    let revision = status.header.unwrap_or_default().revision;
    if route != Route::Staged || request.may_lack_writes(revision) {
        let raised = request.raised(revision);
        let why = match route {
            Route::Upgrading => "the cluster version has not risen yet",
            Route::Staged | Route::Empty => "clients may have seen revisions that this cluster lacks",
        };
        print_note(&format!("The revision continues at about {raised}, because {why}"));
        if i32::try_from(revision).is_ok() && i32::try_from(raised).is_err() {
            print_note("Warning: that cannot be undone, and ends clients that keep 32-bit revisions, such as Vineyard");
        }
    }
    let gigabytes = |bytes: u64| bytes as f64 / 1e9;
    let work = match route {
        Route::Empty => return,
        Route::Staged => {
            summary.changes() as f64 * SECONDS_PER_CHANGE + gigabytes(summary.staged_bytes) * SECONDS_PER_STAGED_GB
        }
        Route::Upgrading => gigabytes(status.live_bytes.max(summary.live_bytes)) * SECONDS_PER_STORED_GB,
    };
    let pause = Duration::from_secs_f64(PAUSE_SECONDS_MIN + work).max(request.closed_for(&summary.ended_ttls));
    print_note(&format!("Writes pause for about {}", seconds(pause.as_secs_f64())));
    let freed = status.live_bytes.saturating_sub(summary.live_bytes);
    let room = status.disk_headroom_bytes.map(|headroom| headroom + freed);
    if let Some(room) = room.filter(|room| route == Route::Staged && *room < summary.disk_bytes_back) {
        print_note(&format!(
            "Warning: going back would need {} more disk space on the members",
            bytes(summary.disk_bytes_back - room)
        ));
    }
}

fn describe(tally: &Tally) -> String {
    let shown = |key: &[u8]| escape(&String::from_utf8_lossy(&key[..key.len().min(EXAMPLE_BYTES_MAX)]));
    let examples: Vec<String> = tally.examples.iter().map(|key| shown(key)).collect();
    let keys = counted(tally.count, "key");
    match tally.count as usize {
        0 => keys,
        count if count == examples.len() => format!("{keys}: {}", examples.join(", ")),
        _ => format!("{keys}, such as {}", examples.join(", ")),
    }
}
