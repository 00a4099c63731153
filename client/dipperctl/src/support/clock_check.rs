//! Detects a time that identifies no revision, because the times in the cluster's history go backwards around it.
//!
//! ```text
//!   revision   2       3       4       5
//!   recorded   12:00   11:56   11:57   12:10      12:05 is revision 2, 3 or 4: the clock was behind during 3 and 4
//! ```
//! The cluster returns the last revision whose time is not later, which is 4 here.

use std::fmt;

use dipper_client::{
    Client, Error, ServerError,
    history::{RangeHistoryRequest, RevisionAtResponse},
};

use crate::output::timestamp;

/// Largest step backwards that is not a sign of a wrong clock, as in a restore.
const STEP_BACK_MAX_MS: u64 = 1_000;
/// Largest amount by which a recorded time may be ahead of this host's clock. A later one is ignored as plainly wrong.
const AHEAD_MAX_MS: u64 = 60_000;
/// Number of pages before the revision that are all read. An older history is sampled.
const WHOLE_PAGES: i64 = 16;

/// The revisions that may have been current at a time.
#[derive(Clone, Copy, Debug)]
pub struct Candidates {
    time_ms: u64,
    pub first: i64,
    last: i64,
}

impl fmt::Display for Candidates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the recorded times go backwards because a member's clock was wrong, so {} may be any revision from {} \
             to {}",
            timestamp::format(self.time_ms),
            self.first,
            self.last
        )
    }
}

/// Returns the candidates for `time_ms` if the revision that the cluster has `found` for it is in doubt.
pub async fn candidates(
    client: &Client,
    time_ms: u64,
    found: &RevisionAtResponse,
) -> Result<Option<Candidates>, Error> {
    let plausible = 1..=host::unix_ms() as u64 + AHEAD_MAX_MS;
    // A request without keys lists only the times.
    let mut request = RangeHistoryRequest::default();
    let (mut latest_ms, mut first) = (0, None);
    loop {
        let page = match client.range_history(&request).await {
            // A compaction has overtaken the scan.
            Err(error) if error.row() == Some(&ServerError::Compacted) && request.from_revision > 0 => {
                request.from_revision = 0;
                continue;
            }
            result => result?,
        };
        for change in page.changes.iter().filter(|change| plausible.contains(&change.time_ms)) {
            let kv = change.event.as_ref().and_then(|event| event.kv.as_ref());
            let revision = kv.map_or(0, |kv| kv.mod_revision);
            if revision >= found.revision {
                break;
            }
            latest_ms = latest_ms.max(change.time_ms);
            if latest_ms > time_ms {
                first.get_or_insert(revision - 1);
            } else if !is_step_back(change.time_ms, latest_ms) {
                first = Some(revision);
            }
        }
        let (next, left) = (page.next_revision, found.revision - page.next_revision);
        if next == 0 || left <= 0 {
            break;
        }
        let is_far = left / WHOLE_PAGES > next - request.from_revision;
        request.from_revision = if is_far { next + left / 4 } else { next };
    }
    let first = first.filter(|_| is_step_back(found.time_ms, latest_ms));
    Ok(first.map(|first| Candidates {
        time_ms,
        first,
        last: found.revision,
    }))
}

/// Returns whether `time_ms` is too early for a change that follows one of `latest_ms`.
pub fn is_step_back(time_ms: u64, latest_ms: u64) -> bool {
    time_ms > 0 && time_ms + STEP_BACK_MAX_MS < latest_ms
}
