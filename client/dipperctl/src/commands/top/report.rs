//! Aggregates all members' statistics for one interval, and formats them as text or JSON.

use std::time::Duration;

use dipper_client::usage::{Asked, Behind, Order, TopResponse};

use crate::output::{go_format, json, terminal};

/// Total width of the numeric columns.
const NUMBERS_WIDTH: usize = 56;
const NAME_WIDTH_MAX: usize = 60;
const NAME_WIDTH_MIN: usize = 16;

pub struct Report {
    /// The sum of the responses. A list has one row more than is shown if it is incomplete.
    sum: TopResponse,
    rows: usize,
    has_responses: bool,
    /// A line of text below the totals.
    pub note: Option<String>,
    /// One message for each member that did not respond, with the reason.
    silent: Vec<String>,
}

impl Report {
    pub fn of(responses: Vec<TopResponse>, silent: Vec<String>, order: Order, rows: usize) -> Self {
        Self {
            has_responses: !responses.is_empty(),
            sum: TopResponse::sum(responses.into_iter(), order, rows.saturating_add(1)),
            rows,
            note: None,
            silent,
        }
    }

    /// Returns whether the members that responded have counted no request.
    pub fn is_idle(&self) -> bool {
        self.has_responses && self.all().operations == 0
    }

    /// Returns `title`, and says so if only a part of `list` is shown.
    fn title<T>(&self, title: &str, list: &[T]) -> String {
        if list.len() > self.rows {
            format!("{title} (top {})", self.rows)
        } else {
            title.to_owned()
        }
    }

    fn seconds(&self) -> f64 {
        self.sum.micros as f64 / 1e6
    }

    fn all(&self) -> Asked {
        self.sum.all.clone().unwrap_or_default()
    }

    fn lists(&self) -> [(&'static str, &[Asked]); 5] {
        [
            ("client", &self.sum.clients),
            ("user", &self.sum.users),
            ("method", &self.sum.methods),
            ("prefix", &self.sum.prefixes),
            ("key", &self.sum.keys),
        ]
    }

    /// Formats the report as text lines of at most `width` columns.
    pub fn lines(&self, width: usize) -> Vec<String> {
        let name_width = width
            .saturating_sub(NUMBERS_WIDTH)
            .clamp(NAME_WIDTH_MIN, NAME_WIDTH_MAX);
        let mut lines = self.silent.clone();
        if !self.has_responses {
            return lines;
        }
        let sum = self.row("all requests", &self.all(), name_width);
        lines.extend([heading("", name_width), sum]);
        lines.extend(self.note.clone());
        for (title, list) in self.lists().iter().filter(|(_, list)| !list.is_empty()) {
            lines.extend([String::new(), heading(&self.title(title, list), name_width)]);
            for stats in list.iter().take(self.rows) {
                lines.push(self.row(&label(stats), stats, name_width));
                lines.extend(main_activity(stats));
            }
        }
        lines.push(String::new());
        lines.push(match self.sum.behind.len() {
            0 => format!("{} watches, none lagging", self.sum.watches),
            _ => format!(
                "{} watches; {} are lagging because their clients are not reading:",
                self.sum.watches,
                self.title("these", &self.sum.behind)
            ),
        });
        let behind = self.sum.behind.iter().take(self.rows).map(
            |Behind {
                 client, key, revisions, ..
             }| {
                format!(
                    "{} {client}: {revisions} revisions",
                    terminal::fit(&escape(key), name_width)
                )
            },
        );
        lines.extend(behind);
        lines.push(format!("{} leases", self.sum.leases));
        lines
            .iter()
            .map(|line| terminal::truncate(line, width).to_owned())
            .collect()
    }

    fn row(&self, name: &str, stats: &Asked, name_width: usize) -> String {
        let per_second = |number: u64| number as f64 / self.seconds().max(0.001);
        let mean = Duration::from_micros(stats.micros.checked_div(stats.operations).unwrap_or_default());
        format!(
            "{} {:>9.0} {:>9.0} {:>10} {:>10} {:>12}",
            terminal::fit(name, name_width),
            per_second(stats.operations),
            per_second(stats.failures),
            display::bytes(per_second(stats.received_bytes) as u64),
            display::bytes(per_second(stats.sent_bytes) as u64),
            go_format::duration(mean),
        )
    }

    /// Formats the report as one line of JSON.
    pub fn json(&self) -> String {
        let object = |stats: &Asked| {
            json::Object::new()
                .raw("name", json::string(&escape(&stats.name)))
                .raw("operations", stats.operations)
                .raw("failures", stats.failures)
                .raw("received_bytes", stats.received_bytes)
                .raw("sent_bytes", stats.sent_bytes)
                .raw("micros", stats.micros)
                .text("user", &escape(&stats.user))
                .text("method", &stats.method)
                .text("prefix", &escape(&stats.prefix))
                .end()
        };
        let behind = |behind: &Behind| {
            json::Object::new()
                .raw("client", json::string(&behind.client))
                .raw("key", json::string(&escape(&behind.key)))
                .raw("revisions", behind.revisions)
                .end()
        };
        let silent: Vec<_> = self.silent.iter().map(|silent| json::string(silent)).collect();
        let mut whole = json::Object::new()
            .raw("seconds", format!("{:.3}", self.seconds()))
            .raw("all", object(&self.all()));
        for (title, list) in self.lists() {
            let rows: Vec<_> = list.iter().take(self.rows).map(object).collect();
            whole = whole.raw(title, json::array(&rows));
        }
        let behind: Vec<_> = self.sum.behind.iter().take(self.rows).map(behind).collect();
        whole
            .raw("watches", self.sum.watches)
            .raw("behind", json::array(&behind))
            .raw("leases", self.sum.leases)
            .raw("silent", json::array(&silent))
            .end()
    }
}

/// Returns a row's name, with the user if the row is a client's.
fn label(stats: &Asked) -> String {
    if stats.user.is_empty() {
        escape(&stats.name)
    } else {
        format!("{} as {}", escape(&stats.name), escape(&stats.user))
    }
}

/// Returns the line below a client's row. A column would not fit on a terminal that is 80 characters wide.
fn main_activity(stats: &Asked) -> Option<String> {
    if stats.method.is_empty() {
        return None;
    }
    let line = format!("  mostly {} {}", escape(stats.method.as_bytes()), escape(&stats.prefix));
    Some(line.trim_end().to_owned())
}

fn heading(title: &str, name_width: usize) -> String {
    let title = title.to_uppercase();
    format!(
        "{title:<name_width$} {:>9} {:>9} {:>10} {:>10} {:>12}",
        "OPS/S", "ERRORS/S", "IN/S", "OUT/S", "MEAN LATENCY"
    )
}

/// Escapes `name` for display. Keys are arbitrary bytes and may contain terminal control sequences.
fn escape(name: &[u8]) -> String {
    let quoted = go_format::quoted(name);
    quoted[1..quoted.len() - 1].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_escaped_and_aligned() {
        let key = |name: &str| Asked {
            name: name.as_bytes().to_vec().into(),
            operations: 1,
            ..Asked::default()
        };
        let sum = TopResponse {
            keys: vec![
                key("plain"),
                key("東京"),
                key(&"東".repeat(40)),
                key("\u{9b}2J\u{202e}"),
            ],
            ..TopResponse::default()
        };
        let report = |rows| Report::of(vec![sum.clone()], Vec::new(), Order::Operations, rows);
        let cut = report(3).lines(100);
        let cut: Vec<_> = cut
            .iter()
            .skip_while(|line| !line.starts_with("KEY (TOP 3) "))
            .collect();
        assert_eq!(cut.iter().position(|line| line.is_empty()), Some(4), "{cut:#?}");
        let lines = report(4).lines(100);
        let rows: Vec<_> = lines
            .iter()
            .skip_while(|line| !line.starts_with("KEY"))
            .take(5)
            .collect();
        let widths: Vec<_> = rows.iter().map(|row| console::measure_text_width(row)).collect();
        assert_eq!(widths, [99; 5], "{rows:#?}");
        assert!(rows.iter().any(|row| row.starts_with(r"\u009b2J\u202e ")), "{rows:#?}");
        assert!(!rows[0].contains("TOP"), "{rows:#?}");
    }
}
