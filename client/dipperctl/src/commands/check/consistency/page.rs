//! Renders the report as one HTML page without scripts or external resources.
//!
//! All text from the user or the cluster goes through [`element`], and none of it into an attribute.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::UNIX_EPOCH,
};

use checkers::{
    Anomaly, describe, explain,
    history::{NEVER, Outcome, Record, Watch, WatchStep},
};

use super::{
    chart,
    effects::seconds,
    records::{self, Mentions},
    session::{Recording, is_completed},
    summary::{Summary, meaning, sent_to, shorten},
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
        section("Members", &members(summary)),
        section("Endpoints", &endpoints(recording)),
        section("Faults, elections and outages", &incidents(summary)),
        section("Errors", &errors(recording)),
    ];
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        verdict = summary.verdict.name(),
        meaning = summary.conclusion(),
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
        let meaning = element("p", meaning(anomaly));
        let example = counterexample(recording, summary, anomaly);
        format!("<details{open}>{title}{meaning}{example}</details>\n")
    });
    kinds.collect()
}

fn counterexample(recording: &Recording, summary: &Summary, anomaly: &Anomaly) -> String {
    let finding = explain::finding(anomaly, &recording.history);
    let mentions = Mentions::of(finding);
    let rows = BTreeSet::from_iter(&anomaly.operations)
        .into_iter()
        .filter_map(|index| {
            let (endpoint, start, end, [request, response]) = match &recording.history[*index] {
                Record::Operation(operation) => {
                    let lines = records::operation(operation, &mentions);
                    (operation.member, operation.invoked, operation.returned, lines)
                }
                Record::Watch(watch) => (watch.member, watch.at, NEVER, records::watch(watch, &mentions)),
                _ => return None,
            };
            let id = recording.headers.get(index).map(|header| header.member_id);
            let member = summary.members.iter().find(|member| Some(member.id) == id);
            let name = member.map(|member| &member.name).filter(|name| !name.is_empty());
            let source = name.unwrap_or(&recording.endpoints[endpoint as usize]);
            let end = if end == NEVER {
                String::new()
            } else {
                describe::time(end)
            };
            let lines = |lines: Vec<String>| {
                let lines: String = lines.iter().map(|line| element("div", line)).collect();
                format!("<td>{lines}</td>")
            };
            Some([
                element("td", &(index + 1).to_string()),
                element("td", &describe::time(start)),
                element("td", &end),
                element("td", source),
                lines(request),
                lines(response),
            ])
        });
    let table = table_of_cells(
        "records",
        ["Line", "Start", "End", "Member", "Request", "Response"],
        rows,
    );
    if finding.is_empty() {
        return table;
    }
    element("p", &format!("In this example, {finding}.")) + &table
}

fn members(summary: &Summary) -> String {
    let rows = summary.members.iter().map(|member| {
        [
            member.name.clone(),
            format!("{:x}", member.id),
            member.role_name().to_owned(),
            member.version(),
            member.requests.to_string(),
            member.puts.to_string(),
            if member.has_served_final_read {
                "served"
            } else {
                "not served"
            }
            .to_owned(),
        ]
    });
    table(
        ["Name", "ID", "Role", "Version", "Requests", "Puts", "Final read"],
        rows,
    )
}

fn endpoints(recording: &Recording) -> String {
    let rows = recording.endpoints.iter().enumerate().map(|(index, endpoint)| {
        let completed = sent_to(recording, index).filter(|operation| is_completed(operation));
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
    let faults = summary.effects.iter().map(|effect| {
        (
            effect.fault.from,
            effect.fault.until,
            format!("Fault command: {}", effect.describe()),
        )
    });
    let elections = summary
        .elections
        .iter()
        .map(|time| (*time, *time, "Election: first response of a new Raft term".to_owned()));
    let outages = summary
        .outages
        .iter()
        .map(|outage| (outage.start, outage.end, "Write outage".to_owned()));
    let mut incidents: Vec<_> = faults.chain(elections).chain(outages).collect();
    incidents.sort();
    let row = |(start, end, text)| {
        let duration = if end > start {
            seconds(end - start)
        } else {
            String::new()
        };
        [seconds(start), duration, text]
    };
    let command = summary.effects.first().map(|effect| element("pre", &effect.fault.what));
    command.unwrap_or_default() + &table(["Start", "Duration", "Event"], incidents.into_iter().map(row))
}

fn errors(recording: &Recording) -> String {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for record in &recording.history {
        let error = match record {
            Record::Operation(operation) => match &operation.outcome {
                Outcome::Failed(text) | Outcome::Unknown(text) if !is_completed(operation) => ("Request", text),
                _ => continue,
            },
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
fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| cells.map(|cell| element("td", &cell));
    table_of_cells("", head, rows.map(row))
}

/// Like [`table`], for rows of `td` elements.
fn table_of_cells<const N: usize>(
    class: &'static str,
    head: [&str; N],
    mut rows: impl Iterator<Item = [String; N]>,
) -> String {
    let row = |cells: [String; N]| format!("<tr>{}</tr>\n", cells.concat());
    let body: String = rows.by_ref().take(ROWS_MAX).map(row).collect();
    if body.is_empty() {
        return body;
    }
    let head = head.map(|name| element("th", name)).concat();
    let omitted = match rows.count() {
        0 => String::new(),
        count => element("p", &format!("{count} more rows are not shown.")),
    };
    format!("<div class=\"wide {class}\"><table><tr>{head}</tr>\n{body}</table>{omitted}</div>\n")
}

/// Returns an element that displays `text` literally.
fn element(tag: &str, text: &str) -> String {
    let text = shorten(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    format!("<{tag}>{text}</{tag}>")
}
