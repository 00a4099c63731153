//! A minimal writer for the Prometheus text format, version 0.0.4.
//!
//! The `prometheus-client` crate is not used, for two reasons. First, it writes OpenMetrics and appends `_total` to
//! every counter. etcd has counters without that suffix (`etcd_server_health_success`,
//! `etcd_network_snapshot_send_success`) and gauges with it, and dashboards and alerts depend on the exact names.
//! Second, the crate must own the metric values, whereas in Dipper each component owns the values that it collects.
//!
//! Each metric family is written in one go, so its `HELP` and `TYPE` lines appear once, before its series.

use crate::histogram::Histogram;
use std::fmt::{Display, Write};

/// The content type that the page is served with.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Label names and values that identify a series within its family.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// A buffer that accumulates the text of the `/metrics` response.
#[derive(Default)]
pub struct Page {
    text: String,
}

impl Page {
    /// Returns the finished page.
    pub fn into_text(self) -> String {
        self.text
    }

    /// Writes a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help).series(&[], value);
    }

    /// Writes a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "counter", help).series(&[], value);
    }

    /// Writes a histogram without labels.
    pub fn histogram<const F: u64, const B: usize>(&mut self, name: &str, help: &str, values: &Histogram<F, B>) {
        self.family(name, "histogram", help).histogram(&[], values);
    }

    /// Starts a metric family by writing its `HELP` and `TYPE` lines. `kind` is `gauge`, `counter` or `histogram`.
    pub fn family<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> Family<'a> {
        // Writing into a String cannot fail.
        let _ = write!(self.text, "# HELP {name} {}\n# TYPE {name} {kind}\n", escaped(help));
        Family {
            text: &mut self.text,
            name,
        }
    }
}

/// Writer for the series of one metric family.
pub struct Family<'a> {
    text: &'a mut String,
    name: &'a str,
}

impl Family<'_> {
    /// Writes one series.
    pub fn series(&mut self, labels: Labels, value: impl Display) {
        self.line("", labels, None, value);
    }

    /// Writes one histogram: a line per bucket, then the sum and the count.
    pub fn histogram<const F: u64, const B: usize>(&mut self, labels: Labels, values: &Histogram<F, B>) {
        self.buckets(labels, values.cumulative(), (values.sum_seconds(), values.count()));
    }

    /// Writes one histogram from `(upper bound, cumulative count)` pairs, the sum and the count.
    pub fn buckets(&mut self, labels: Labels, buckets: impl Iterator<Item = (f64, u64)>, (sum, count): (f64, u64)) {
        for (bound, up_to) in buckets {
            self.line("_bucket", labels, Some(&bound.to_string()), up_to);
        }
        self.line("_bucket", labels, Some("+Inf"), count);
        self.line("_sum", labels, None, sum);
        self.line("_count", labels, None, count);
    }

    fn line(&mut self, suffix: &str, labels: Labels, bound: Option<&str>, value: impl Display) {
        let _ = write!(self.text, "{}{suffix}", self.name);
        let pairs = labels.iter().copied().chain(bound.map(|bound| ("le", bound)));
        for (position, (name, value)) in pairs.clone().enumerate() {
            let before = if position == 0 { '{' } else { ',' };
            let _ = write!(self.text, "{before}{name}=\"{}\"", escaped(value));
        }
        let after = if pairs.count() == 0 { "" } else { "}" };
        let _ = writeln!(self.text, "{after} {value}");
    }
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn page_is_written_in_prometheus_text_format() {
        let mut page = Page::default();
        page.gauge("up", "Whether it is.", 1);
        let mut family = page.family("sent", "counter", "Bytes.");
        family.series(&[("To", "a\"b\\c\nd"), ("Lane", "bulk")], 3);
        let mut histogram = Histogram::<500, 2>::new();
        histogram.observe(Duration::from_micros(750));
        page.histogram("took", "Seconds.", &histogram);
        let expected = r#"# HELP up Whether it is.
# TYPE up gauge
up 1
# HELP sent Bytes.
# TYPE sent counter
sent{To="a\"b\\c\nd",Lane="bulk"} 3
# HELP took Seconds.
# TYPE took histogram
took_bucket{le="0.0005"} 0
took_bucket{le="0.001"} 1
took_bucket{le="+Inf"} 1
took_sum 0.00075
took_count 1
"#;
        assert_eq!(page.into_text(), expected);
    }
}
