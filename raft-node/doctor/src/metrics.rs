//! Parses the subset of the Prometheus text format that members emit.

use std::collections::BTreeMap;

/// Minimum number of new observations for a meaningful recent p99.
const RECENT_OBSERVATIONS_MIN: f64 = 20.0;

/// Metric values by series name, including labels.
#[derive(Clone, Debug, Default)]
pub struct Metrics(BTreeMap<String, f64>);

/// The bounds of the histogram bucket that contains the p99.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct P99Bounds {
    /// Lower bound: more than 1% of observations exceed it.
    pub lower: f64,
    /// Upper bound: at most 1% of observations exceed it.
    pub upper: f64,
}

impl P99Bounds {
    fn of(buckets: &[(f64, f64, f64)], index: usize) -> Self {
        Self {
            lower: index.checked_sub(1).map_or(0.0, |before| buckets[before].0),
            upper: buckets[index].0,
        }
    }
}

impl Metrics {
    pub fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let series = lines.filter_map(|line| {
            let (name, number) = line.rsplit_once(' ')?;
            Some((name.to_owned(), number.parse().ok()?))
        });
        Self(series.collect())
    }

    /// Returns whether the member exposed no metrics.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, series: &str) -> Option<f64> {
        self.0.get(series).copied()
    }

    /// Returns all series that start with `prefix`, with the prefix removed from their names.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        let from = self.0.range(prefix.to_owned()..);
        from.map_while(move |(name, number)| Some((name.strip_prefix(prefix)?, *number)))
    }

    /// Returns the ID of the member that exposed these metrics.
    pub fn member_id(&self) -> Option<u64> {
        let (labels, _) = self.with_prefix("etcd_server_id{server_id=\"").next()?;
        hexadecimal_label(labels)
    }

    /// Returns a timeline of another cluster in the member's archive.
    pub fn archive_shared_with(&self) -> Option<u64> {
        let (labels, _) = self.with_prefix("dipper_archive_shared{timeline=\"").next()?;
        hexadecimal_label(labels)
    }

    /// Returns the member ID of each active alarm of `kind`, such as `NOSPACE`.
    pub fn alarms<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = u64> {
        let alarms = self.with_prefix("etcd_debugging_server_alarms{server_id=\"");
        let of_kind = alarms.filter(move |(labels, _)| labels.contains(kind));
        of_kind.filter_map(|(labels, _)| hexadecimal_label(labels))
    }

    /// Returns whether the member has a leader, or `None` if it exposes no metrics.
    pub(crate) fn has_leader(&self) -> Option<bool> {
        self.get("etcd_server_has_leader").map(|value| value > 0.0)
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        self.get("dipper_catching_up") > Some(0.0)
    }

    /// Returns whether the member takes no entries, because its disk is full.
    pub(crate) fn is_paused(&self) -> bool {
        self.get("dipper_paused") > Some(0.0)
    }

    /// Returns the IDs of the peers to which the member has a Raft connection.
    pub(crate) fn connected_peers(&self) -> impl Iterator<Item = u64> {
        self.peers().filter_map(|(id, is_connected)| is_connected.then_some(id))
    }

    /// Returns the ID of each peer, and whether the member has a Raft connection to it.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (u64, bool)> {
        let peers = self.with_prefix("etcd_network_active_peers{");
        peers.filter_map(|(labels, count)| Some((hexadecimal_label(labels.split_once("Remote=\"")?.1)?, count > 0.0)))
    }

    /// Formats the metrics in the form that [`Self::parse`] reads.
    pub(crate) fn to_text(&self) -> String {
        self.0.iter().map(|(name, value)| format!("{name} {value}\n")).collect()
    }

    /// Returns the p99 of the observations added to `histogram` since the sample `before`. If there are fewer than
    /// `RECENT_OBSERVATIONS_MIN` new observations, returns the p99 of all observations. `labels` has the form `a="b",`,
    /// with a trailing comma.
    pub fn p99(&self, before: &Self, histogram: &str, labels: &str) -> Option<P99Bounds> {
        let buckets = self.buckets(before, histogram, labels);
        let (_, total, recent) = *buckets.last()?;
        let is_recent = recent >= RECENT_OBSERVATIONS_MIN;
        let rank = if is_recent { recent } else { total } * 0.99;
        let reaches_rank = |(_, count, since): &(f64, f64, f64)| if is_recent { *since } else { *count } >= rank;
        let index = buckets.iter().position(reaches_rank).filter(|_| total > 0.0)?;
        Some(P99Bounds::of(&buckets, index))
    }

    /// Returns [`Self::p99`] for a histogram with few observations, limited to the range of the new ones if there are
    /// several. The past then neither hides a fault nor outlasts it, and one outlier changes nothing.
    pub(crate) fn sparse_p99(&self, before: &Self, histogram: &str, labels: &str) -> Option<P99Bounds> {
        let p99 = self.p99(before, histogram, labels)?;
        let buckets = self.buckets(before, histogram, labels);
        let (.., recent) = *buckets.last()?;
        if recent < 2.0 {
            return Some(p99);
        }
        let is_enough = |&(bound, _, since): &(f64, f64, f64)| since >= recent || (since > 0.0 && bound >= p99.upper);
        Some(P99Bounds::of(&buckets, buckets.iter().position(is_enough)?))
    }

    /// Returns the lower and upper bound of the bucket that holds the smallest of all observations.
    pub(crate) fn minimum(&self, histogram: &str, labels: &str) -> Option<(f64, f64)> {
        let buckets = self.buckets(self, histogram, labels);
        let index = buckets.iter().position(|(_, count, _)| *count > 0.0)?;
        let lower = index.checked_sub(1).map_or(0.0, |before| buckets[before].0);
        Some((lower, buckets[index].0))
    }

    /// Returns each bucket's upper bound, its cumulative count, and that count's increase since `before`, by bound.
    fn buckets(&self, before: &Self, histogram: &str, labels: &str) -> Vec<(f64, f64, f64)> {
        let prefix = format!("{histogram}_bucket{{{labels}le=\"");
        let earlier: BTreeMap<_, _> = before.with_prefix(&prefix).collect();
        let buckets = self.with_prefix(&prefix).filter_map(|(bound, count)| {
            let since = count - earlier.get(bound).copied().unwrap_or(0.0);
            Some((bound.trim_end_matches("\"}").parse::<f64>().ok()?, count, since))
        });
        let mut buckets: Vec<_> = buckets.collect();
        buckets.sort_by(|(a, ..), (b, ..)| a.total_cmp(b));
        buckets
    }
}

/// Parses the label value with which `text` starts.
fn hexadecimal_label(text: &str) -> Option<u64> {
    u64::from_str_radix(text.split_once('"')?.0, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(counts: [u32; 3]) -> Metrics {
        let [fast, slow, total] = counts;
        let text = format!(
            "# TYPE sync histogram\nsync_bucket{{to=\"b\",le=\"0.5\"}} {fast}\n\
             sync_bucket{{to=\"b\",le=\"16\"}} {slow}\n\
             sync_bucket{{to=\"b\",le=\"+Inf\"}} {total}\nsync_count{{to=\"b\"}} {total}\n"
        );
        Metrics::parse(text.as_bytes())
    }

    #[test]
    fn few_new_samples_override_the_past_only_if_they_agree() {
        for (before, now, upper) in [
            ([1000; 3], [1000, 1002, 1002], 16.0),
            ([1000; 3], [1001, 1002, 1002], 0.5),
            ([1000; 3], [1000, 1001, 1001], 0.5),
            ([10, 20, 20], [12, 22, 22], 0.5),
            ([10, 20, 20], [11, 22, 22], 16.0),
        ] {
            let p99 = histogram(now).sparse_p99(&histogram(before), "sync", "to=\"b\",");
            assert_eq!(p99.map(|p99| p99.upper), Some(upper), "{now:?}");
        }
    }

    #[test]
    fn p99_is_computed_since_the_previous_scrape_unless_there_are_too_few_new_samples() {
        let p99 = |now, before| histogram(now).p99(&histogram(before), "sync", "to=\"b\",");
        let (fast, slow) = ((0.0, 0.5), (0.5, 16.0));
        let expect = |(lower, upper)| Some(P99Bounds { lower, upper });
        assert_eq!(p99([100, 101, 101], [0, 0, 0]), expect(fast));
        assert_eq!(p99([100, 102, 102], [0, 0, 0]), expect(slow));
        assert_eq!(p99([1000, 1030, 1030], [1000, 1000, 1000]), expect(slow));
        assert_eq!(p99([1000, 1005, 1005], [1000, 1000, 1000]), expect(fast));
        assert_eq!(p99([0, 0, 5], [0, 0, 0]), expect((16.0, f64::INFINITY)));
        assert_eq!(p99([0, 0, 0], [0, 0, 0]), None);
        assert_eq!(histogram([1, 1, 1]).p99(&Metrics::default(), "sync", "to=\"c\","), None);
    }
}
