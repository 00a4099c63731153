//! Parses the subset of the Prometheus text format that members emit.

use std::collections::BTreeMap;

/// Minimum number of new observations for a meaningful recent p99.
const RECENT_OBSERVATIONS_MIN: f64 = 20.0;

/// Metric values by series name, including labels.
#[derive(Clone, Debug, Default)]
pub struct Metrics(BTreeMap<String, f64>);

/// The bounds of the histogram bucket that contains the p99.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Slowest {
    /// Lower bound: more than 1% of observations exceed it.
    pub above: f64,
    /// Upper bound: at most 1% of observations exceed it.
    pub within: f64,
}

impl Metrics {
    pub fn read(page: &[u8]) -> Self {
        let page = String::from_utf8_lossy(page);
        let lines = page.lines().filter(|line| !line.starts_with('#'));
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
    pub fn beginning<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        let from = self.0.range(prefix.to_owned()..);
        from.map_while(move |(name, number)| Some((name.strip_prefix(prefix)?, *number)))
    }

    /// Returns a histogram's p99 since `before`, or over its lifetime if there are too few new observations. `labels`
    /// has the form `a="b",`.
    pub fn slowest(&self, before: &Self, histogram: &str, labels: &str) -> Option<Slowest> {
        let prefix = format!("{histogram}_bucket{{{labels}le=\"");
        let earlier: BTreeMap<_, _> = before.beginning(&prefix).collect();
        let buckets = self.beginning(&prefix).filter_map(|(bound, count)| {
            let since = count - earlier.get(bound).copied().unwrap_or(0.0);
            Some((bound.trim_end_matches("\"}").parse::<f64>().ok()?, count, since))
        });
        let mut buckets: Vec<_> = buckets.collect();
        buckets.sort_by(|(a, ..), (b, ..)| a.total_cmp(b));
        let (_, all, recent) = *buckets.last()?;
        let is_recent = recent >= RECENT_OBSERVATIONS_MIN;
        let enough = if is_recent { recent } else { all } * 0.99;
        let has_enough = |(_, count, since): &(f64, f64, f64)| if is_recent { *since } else { *count } >= enough;
        let at = buckets.iter().position(has_enough).filter(|_| all > 0.0)?;
        Some(Slowest {
            above: at.checked_sub(1).map_or(0.0, |before| buckets[before].0),
            within: buckets[at].0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(counts: [u32; 3]) -> Metrics {
        let [fast, slow, all] = counts;
        let text = format!(
            "# TYPE sync histogram\nsync_bucket{{to=\"b\",le=\"0.5\"}} {fast}\nsync_bucket{{to=\"b\",le=\"16\"}} {slow}\n\
             sync_bucket{{to=\"b\",le=\"+Inf\"}} {all}\nsync_count{{to=\"b\"}} {all}\n"
        );
        Metrics::read(text.as_bytes())
    }

    #[test]
    fn p99_prefers_recent_observations_if_there_are_enough() {
        let slowest = |now, before| page(now).slowest(&page(before), "sync", "to=\"b\",");
        let (fast, slow) = ((0.0, 0.5), (0.5, 16.0));
        let expect = |(above, within)| Some(Slowest { above, within });
        assert_eq!(slowest([100, 101, 101], [0, 0, 0]), expect(fast));
        assert_eq!(slowest([100, 102, 102], [0, 0, 0]), expect(slow));
        assert_eq!(slowest([1000, 1030, 1030], [1000, 1000, 1000]), expect(slow));
        assert_eq!(slowest([1000, 1005, 1005], [1000, 1000, 1000]), expect(fast));
        assert_eq!(slowest([0, 0, 5], [0, 0, 0]), expect((16.0, f64::INFINITY)));
        assert_eq!(slowest([0, 0, 0], [0, 0, 0]), None);
        assert_eq!(page([1, 1, 1]).slowest(&Metrics::default(), "sync", "to=\"c\","), None);
    }
}
