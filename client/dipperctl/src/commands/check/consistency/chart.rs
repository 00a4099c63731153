//! Draws latency over time as SVG, with faults, outages and failed requests. It contains no text from outside.

use std::{collections::BTreeSet, ops::Range};

use checkers::history::operations;

use super::{
    session::{Recording, is_completed},
    summary::Summary,
};

const LEFT: f64 = 64.0;
const WIDTH: f64 = 900.0;
const TOP: f64 = 26.0;
/// The logarithmic axis from top to bottom, one label per decade.
const LATENCIES: [&str; 6] = ["10 s", "1 s", "100 ms", "10 ms", "1 ms", "0.1 ms"];
const DECADE: f64 = 50.0;
const BOTTOM: f64 = TOP + 5.0 * DECADE;
const TIME_LABELS_MAX: u64 = 12;
const SECOND_NS: u64 = 1_000_000_000;

pub fn draw(recording: &Recording, summary: &Summary) -> String {
    let end = recording.load_end.max(1);
    let x = |time: u64| (LEFT + WIDTH * time.min(end) as f64 / end as f64).round();
    let band = |class: &str, span: &Range<u64>| {
        let left = x(span.start);
        let width = (x(span.end) - x(span.start)).max(2.0);
        format!(r#"<path class="{class}" d="M{left} 0h{width}V{BOTTOM}H{left}z"/>"#)
    };
    let mut parts = Vec::new();
    parts.extend(
        summary
            .effects
            .iter()
            .map(|effect| band("fault", &(effect.fault.from..effect.fault.until))),
    );
    parts.extend(summary.outages.iter().map(|outage| band("outage", outage)));
    for (decade, label) in LATENCIES.iter().enumerate() {
        let y = TOP + DECADE * decade as f64;
        parts.push(format!(r#"<path class="grid" d="M{LEFT} {y}h{WIDTH}"/>"#));
        parts.push(format!(
            r#"<text x="{LEFT}" y="{y}" dx="-8" dy="4" text-anchor="end">{label}</text>"#
        ));
    }
    let last_second = end / SECOND_NS;
    for second in (0..=last_second).step_by(last_second.div_ceil(TIME_LABELS_MAX).max(1) as usize) {
        let x = x(second * SECOND_NS);
        parts.push(format!(
            r#"<text x="{x}" y="{BOTTOM}" dy="20" text-anchor="middle">{second} s</text>"#
        ));
    }
    // At most one dot per pixel, which bounds the size of the page.
    let mut completed = BTreeSet::new();
    let mut failed = BTreeSet::new();
    for (_, operation) in operations(&recording.history).filter(|(_, operation)| operation.invoked <= end) {
        let x = x(operation.invoked);
        if is_completed(operation) {
            let latency_s = (operation.returned - operation.invoked) as f64 / 1e9;
            let y = (TOP + DECADE * (1.0 - latency_s.log10())).clamp(TOP, BOTTOM);
            completed.insert(format!("M{x} {y:.0}h0"));
        } else {
            failed.insert(format!("M{x} 4v10"));
        }
    }
    for (class, marks) in [("completed", completed), ("failed", failed)] {
        parts.push(format!(r#"<path class="{class}" d="{}"/>"#, String::from_iter(marks)));
    }
    format!(
        r#"<svg viewBox="0 0 1000 304" role="img" aria-label="Latency over time">{}</svg>"#,
        parts.join("\n")
    )
}
