//! Renders the report as one HTML page without scripts or external resources.
//!
//! All text from the user or the cluster goes through [`element`], and none of it into an attribute.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::UNIX_EPOCH,
};

use checkers::{
    Anomaly, describe,
    history::{Operation, Outcome, Record, Watch, WatchStep},
};

use super::{
    chart,
    recorder::Recording,
    summary::{Summary, seconds, sent_to, shorten},
};
use crate::output::timestamp;

const ROWS_MAX: usize = 100;

pub fn render(recording: &Recording, summary: &Summary) -> String {
    let started = recording.started.duration_since(UNIX_EPOCH).unwrap_or_default();
    let run = format!(
        "{} · {} of load · dipperctl {} · prefix {}",
        timestamp::format(started.as_millis() as u64),
        seconds(recording.load_end),
        env!("CARGO_PKG_VERSION"),
        recording.prefix
    );
    let figure = |(name, value): &(&str, String)| format!("<div>{}{}</div>", element("dt", name), element("dd", value));
    let tables = [
        section("Endpoints", &endpoints(recording)),
        section("Faults and outages", &incidents(summary)),
        section("Errors", &errors(recording)),
    ];
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        verdict = summary.verdict.name(),
        meaning = summary.verdict.meaning(),
        run = element("span", &run),
        remarks = summary
            .remarks
            .iter()
            .map(|remark| element("p", remark))
            .collect::<String>(),
        figures = summary.figures.iter().map(figure).collect::<String>(),
        violations = section(
            "Smallest counterexample of each violation",
            &violations(recording, summary)
        ),
        chart = chart::draw(recording, summary),
        tables = tables.concat(),
    )
}

fn violations(recording: &Recording, summary: &Summary) -> String {
    let kinds = summary.violations.iter().enumerate().map(|(rank, (count, anomaly))| {
        let open = if rank < 2 { " open" } else { "" };
        let title = element("summary", &format!("{} ({count})", anomaly.name));
        let (text, records) = (element("p", &anomaly.text), counterexample(recording, anomaly));
        format!("<details{open}>{title}{text}{records}</details>\n")
    });
    kinds.collect()
}

fn counterexample(recording: &Recording, anomaly: &Anomaly) -> String {
    let rows = BTreeSet::from_iter(&anomaly.operations)
        .into_iter()
        .filter_map(|index| {
            let record = &recording.history[*index];
            let (member, start, end) = match record {
                Record::Operation(operation) => (operation.member, operation.invoked, operation.returned),
                Record::Watch(watch) => (watch.member, watch.at, watch.at),
                _ => return None,
            };
            let (line, endpoint) = ((index + 1).to_string(), recording.endpoints[member as usize].clone());
            Some([
                line,
                describe::time(start),
                describe::time(end),
                endpoint,
                describe::record(record),
            ])
        });
    table(["History line", "Start", "End", "Endpoint", "Observation"], rows)
}

fn endpoints(recording: &Recording) -> String {
    let rows = recording.endpoints.iter().enumerate().map(|(index, endpoint)| {
        let completed = sent_to(recording, index).filter(|operation| matches!(operation.outcome, Outcome::Ok(_)));
        let mut latencies: Vec<_> = completed
            .map(|operation| operation.returned - operation.invoked)
            .collect();
        latencies.sort_unstable();
        let [p50, p99, max] = [50, 99, 100].map(|percent| {
            let latency = latencies.get(latencies.len().saturating_sub(1) * percent / 100);
            latency.map_or_else(String::new, |latency| format!("{:.1} ms", *latency as f64 / 1e6))
        });
        let failed = sent_to(recording, index).count() - latencies.len();
        [
            endpoint.clone(),
            latencies.len().to_string(),
            failed.to_string(),
            p50,
            p99,
            max,
        ]
    });
    table(
        ["Endpoint", "Completed", "Failed or unknown", "p50", "p99", "Max"],
        rows,
    )
}

fn incidents(summary: &Summary) -> String {
    let faults = summary
        .faults
        .iter()
        .map(|fault| (fault.from, fault.until, "Fault command".to_owned()));
    let outages = summary
        .outages
        .iter()
        .map(|outage| (outage.start, outage.end, "Write outage".to_owned()));
    let mut incidents: Vec<_> = faults.chain(outages).collect();
    incidents.sort();
    let row = |(start, end, text)| [seconds(start), seconds(end - start), text];
    let command = summary.faults.first().map(|fault| element("pre", &fault.what));
    command.unwrap_or_default() + &table(["Start", "Duration", "Event"], incidents.into_iter().map(row))
}

fn errors(recording: &Recording) -> String {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for record in &recording.history {
        let error = match record {
            Record::Operation(Operation {
                outcome: Outcome::Failed(text) | Outcome::Unknown(text),
                ..
            }) => ("Request", text),
            Record::Watch(Watch {
                step: WatchStep::Canceled { reason, .. },
                ..
            }) => ("Watch", reason),
            _ => continue,
        };
        *counts.entry(error).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let rows = counts
        .into_iter()
        .map(|((source, text), count)| [count.to_string(), source.to_owned(), text.clone()]);
    table(["Count", "Source", "Error"], rows)
}

/// Returns `html` under a heading, or nothing if it is empty.
fn section(title: &str, html: &str) -> String {
    if html.is_empty() {
        return String::new();
    }
    element("h2", title) + html
}

/// Returns a table, or nothing if there are no rows.
fn table<const N: usize>(head: [&str; N], mut rows: impl Iterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| format!("<tr>{}</tr>\n", cells.map(|cell| element("td", &cell)).concat());
    let body: String = rows.by_ref().take(ROWS_MAX).map(row).collect();
    if body.is_empty() {
        return body;
    }
    let head = head.map(|name| element("th", name)).concat();
    let omitted = match rows.count() {
        0 => String::new(),
        count => element("p", &format!("{count} more rows are not shown.")),
    };
    format!("<div class=\"wide\"><table><tr>{head}</tr>\n{body}</table>{omitted}</div>\n")
}

/// Returns an element that displays `text` literally.
fn element(tag: &str, text: &str) -> String {
    let text = shorten(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    format!("<{tag}>{text}</{tag}>")
}
