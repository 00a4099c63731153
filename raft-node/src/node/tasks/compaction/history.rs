//! Dates the history and compacts it, for every kind of retention.

use std::{collections::VecDeque, time::Duration};

use proto::{
    Error,
    etcdserverpb::CompactionRequest,
    node::{Command, command::Op},
};
use slog::{info, warn};
use tokio::time::Instant;

use crate::node::Node;

/// Maximum interval between two samples of the revision, and so between two compactions by age.
pub const SAMPLE_INTERVAL_MAX: Duration = Duration::from_mins(6);

/// Compacts the history before `revision`, and returns whether it is compacted now. `retention` is for the log.
pub async fn compact(node: &Node, revision: i64, retention: &str) -> bool {
    let request = CompactionRequest {
        revision,
        physical: false,
    };
    match node.propose_own(Command::from(Op::Compact(request))).await {
        Ok(_) => info!(node.logger, "compacted history"; "revision" => revision, "retention" => retention),
        // Another member or a client came first.
        Err(Error::Compacted) => {}
        // A restore has closed the cluster, and logs that itself.
        Err(_) if node.latest().membership().recorded_custody().is_being_replaced() => return false,
        Err(error) => {
            warn!(node.logger, "cannot compact history now"; "revision" => revision, "error" => %error);
            return false;
        }
    }
    true
}

/// Samples of the revision, which date the history by the monotonic clock. At most one is older than `age`.
pub struct Samples {
    age: Duration,
    taken: VecDeque<(Instant, i64)>,
}

impl Samples {
    pub fn new(age: Duration) -> Self {
        let taken = VecDeque::new();
        Self { age, taken }
    }

    /// Records the `latest` revision, and returns the last sampled one that has reached the age.
    pub fn record(&mut self, now: Instant, latest: i64) -> Option<i64> {
        self.taken.push_back((now, latest));
        let old_count = self.taken.partition_point(|(at, _)| now - *at >= self.age);
        self.taken.drain(..old_count.checked_sub(1)?);
        self.taken.front().map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_yield_the_last_revision_that_has_reached_the_age() {
        let (start, mut samples) = (Instant::now(), Samples::new(Duration::from_hours(1)));
        for (minute, latest, old) in [
            (0, 10, None),
            (30, 20, None),
            (59, 30, None),
            (60, 40, Some(10)),
            (61, 50, Some(10)),
            (120, 60, Some(40)),
            (900, 70, Some(60)),
        ] {
            let now = start + Duration::from_mins(minute);
            assert_eq!(samples.record(now, latest), old, "minute {minute}");
        }
        assert_eq!(samples.taken.len(), 2);
    }
}
