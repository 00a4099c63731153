//! `top`: live request statistics. Each member counts its own requests, and this command aggregates the counts.

mod keyboard;
mod report;

use std::{
    io::{IsTerminal as _, stdout},
    num::NonZeroUsize,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use clap::{Args, ValueEnum};
use console::Term;
use dipper_client::{
    Error, Top as Stream,
    usage::{Order, TopRequest, TopResponse},
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use self::{
    keyboard::{Key, Keyboard},
    report::Report,
};
use crate::{
    args::{global::Global, parse},
    failure::{Exit, Failure},
    output::{Format, print_line, print_note},
    support::member_clients::{MemberClient, cause, member_clients},
};

/// Delay before retrying a member that failed to respond.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Shortest interval at which a member reports.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Extra time to wait for a member's statistics after the end of an interval.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);
/// Rows per list when the output is not drawn on a terminal.
const DEFAULT_ROWS: usize = 5;
/// Screen lines needed for everything other than the rows of the lists.
const OTHER_LINES: usize = 14;
/// Screen lines for one row of each of the 5 lists. A client's row takes 2.
const LINES_PER_ROW: usize = 6;

#[derive(Debug, Args)]
pub struct Top {
    /// Interval between reports
    #[arg(long, default_value = "1s", value_parser = parse::duration)]
    interval: Duration,
    /// Exit after this many reports (0: run until q or Ctrl-C is pressed)
    #[arg(long, default_value_t = 0)]
    reports: u64,
    /// Rows per list [default: as many as fit on the screen, or 5]
    #[arg(long)]
    rows: Option<NonZeroUsize>,
    /// Sort order
    #[arg(long, value_enum, default_value_t = Sort::Operations)]
    sort: Sort,
    /// Count only requests from this client address
    #[arg(long, default_value = "", hide_default_value = true)]
    client: String,
    /// Count only requests from this user
    #[arg(long = "of-user", default_value = "", hide_default_value = true)]
    of_user: String,
    /// Count only this request type, such as Range
    #[arg(long, default_value = "", hide_default_value = true)]
    method: String,
    /// Count only requests for keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Sort {
    Operations,
    Bytes,
    Time,
}

/// A member and its stream of statistics.
struct Source {
    member: MemberClient,
    stream: Option<Stream>,
    /// The last error, and the time at which to retry.
    failure: Option<(String, Instant)>,
}

/// The terminal on which the reports are drawn.
struct Screen {
    term: Term,
    has_keyboard: bool,
    /// While this is set, reports are received but not drawn, so that the first one after a pause is current.
    is_paused: AtomicBool,
}

impl Top {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let format = global.output()?.require(Format::SIMPLE_AND_JSON)?.format;
        if format != Format::Simple || !stdout().is_terminal() {
            return self.print_reports(global, format, None).await;
        }
        let keyboard = Keyboard::open()?;
        let screen = Screen {
            term: Term::stdout(),
            has_keyboard: keyboard.is_some(),
            is_paused: AtomicBool::new(false),
        };
        let reports = self.print_reports(global, format, Some(&screen));
        let Some(keyboard) = keyboard else {
            return reports.await;
        };
        let result = tokio::select! {
            result = reports => result,
            result = screen.handle_keys(keyboard) => result,
        };
        // This erases the status line, and fails only if the terminal is gone.
        screen.term.clear_line().ok();
        result
    }

    async fn print_reports(&self, global: &Global, format: Format, screen: Option<&Screen>) -> Result<(), Failure> {
        let members = member_clients(global).await?;
        let source = |member| Source {
            member,
            stream: None,
            failure: None,
        };
        let mut sources: Vec<_> = members.into_iter().map(source).collect();
        for number in 1.. {
            let rows = self.rows.map_or_else(|| rows_of(screen), NonZeroUsize::get);
            let request = self.request(rows);
            let responses = join_all(sources.iter_mut().map(|source| source.next(&request, self.interval))).await;
            let failures = sources.iter().filter_map(|source| {
                let (why, _) = source.failure.as_ref()?;
                Some(format!("no statistics from {}: {why}", source.member.name()))
            });
            let failures: Vec<_> = failures.collect();
            if responses.iter().all(Option::is_none) {
                if number == 1 {
                    return Err(Failure::new(Exit::Error, failures.join("\n")));
                }
                // A member's response is what paces this loop.
                sleep(self.interval.max(INTERVAL_MIN)).await;
            }
            let mut report = Report::of(
                responses.into_iter().flatten().collect(),
                failures,
                request.order(),
                rows,
            );
            if let Some(note) = self.filter_note().filter(|_| report.is_idle()) {
                match format {
                    Format::Json if number == 1 => print_note(&note),
                    _ => report.note = Some(note),
                }
            }
            match screen {
                Some(screen) => screen.redraw(&report)?,
                None if format == Format::Json => print_line(&report.json())?,
                None => print_line(&(report.lines(usize::MAX).join("\n") + "\n"))?,
            }
            if number == self.reports {
                break;
            }
        }
        Ok(())
    }

    /// Returns the explanation for an interval in which no request passed the filters, if there are any.
    fn filter_note(&self) -> Option<String> {
        let filters = [
            (&self.client, "--client is a name from the CLIENT list"),
            (&self.of_user, "--of-user needs authentication"),
            (&self.method, "--method is an RPC's name, such as Range, Put or Txn"),
            (&self.prefix, "--prefix is compared with a request's first key"),
        ];
        let given = filters.iter().filter(|(value, _)| !value.is_empty());
        let rules: Vec<_> = given.map(|(_, rule)| *rule).collect();
        (!rules.is_empty()).then(|| format!("No request matched: {}", rules.join("; ")))
    }

    fn request(&self, rows: usize) -> TopRequest {
        let order = match self.sort {
            Sort::Operations => Order::Operations,
            Sort::Bytes => Order::Bytes,
            Sort::Time => Order::Time,
        };
        TopRequest {
            // A member takes 0 for its default interval, but raises any other short interval only to its minimum.
            interval_ms: self.interval.as_millis().max(1).try_into().unwrap_or(u32::MAX),
            // Request 4 times as many rows as are shown, because a cluster-wide top entry may rank lower on some
            // members.
            rows: rows.saturating_mul(4).try_into().unwrap_or(u32::MAX),
            order: order.into(),
            client: self.client.clone(),
            user: self.of_user.clone().into(),
            method: self.method.clone(),
            prefix: self.prefix.clone().into(),
            everyone: false,
        }
    }
}

fn rows_of(screen: Option<&Screen>) -> usize {
    let height = screen.map(|screen| usize::from(screen.term.size().0));
    height.map_or(DEFAULT_ROWS, |height| {
        (height.saturating_sub(OTHER_LINES) / LINES_PER_ROW).max(1)
    })
}

impl Screen {
    /// Pauses and resumes, until the user quits.
    async fn handle_keys(&self, mut keyboard: Keyboard) -> Result<(), Failure> {
        while keyboard.next().await == Key::Pause {
            self.is_paused.fetch_not(Ordering::Relaxed);
            self.term.write_str(&format!("\r{}\x1b[K", self.status_line()))?;
        }
        Ok(())
    }

    fn redraw(&self, report: &Report) -> Result<(), Failure> {
        if self.is_paused.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (height, width) = self.term.size();
        let mut lines = report.lines(width.into());
        lines.truncate(usize::from(height).saturating_sub(1));
        // Overwrite the lines in place, because clearing the screen first causes flicker.
        let drawn: String = lines.iter().map(|line| format!("{line}\x1b[K\n")).collect();
        Ok(self
            .term
            .write_str(&format!("\x1b[H{drawn}{}\x1b[J", self.status_line()))?)
    }

    /// Returns the last line, on which the cursor stays.
    fn status_line(&self) -> &'static str {
        if !self.has_keyboard {
            ""
        } else if self.is_paused.load(Ordering::Relaxed) {
            "Paused. Press p to resume, q to quit"
        } else {
            "Press p to pause, q to quit"
        }
    }
}

impl Source {
    async fn next(&mut self, request: &TopRequest, interval: Duration) -> Option<TopResponse> {
        if self.failure.as_ref().is_some_and(|(_, until)| Instant::now() < *until) {
            return None;
        }
        match self.receive(request, interval).await {
            Ok(response) => {
                self.failure = None;
                Some(response)
            }
            Err(why) => {
                self.stream = None;
                self.failure = Some((why, Instant::now() + RETRY_DELAY));
                None
            }
        }
    }

    async fn receive(&mut self, request: &TopRequest, interval: Duration) -> Result<TopResponse, String> {
        let stream = if let Some(stream) = &mut self.stream {
            stream
        } else {
            let client = self.member.client.as_ref().ok_or("it advertises no client URL")?;
            // Members can share a client URL. Without this check, one member's requests would be counted repeatedly.
            let header = client.status().await.map_err(cause)?.header;
            if header.is_some_and(|header| header.member_id != self.member.listed.id) {
                return Err("a different member responds at its client URL".to_owned());
            }
            self.stream.insert(client.top(request).await.map_err(describe_error)?)
        };
        let response = timeout(interval + RESPONSE_GRACE, stream.next()).await;
        let response = response.map_err(|_| "timed out")?;
        response.ok_or("it closed the stream")?.map_err(describe_error)
    }
}

fn describe_error(error: Error) -> String {
    match &error {
        Error::Server { code, .. } if *code == dipper_client::Code::Unimplemented => "top needs Dipper".to_owned(),
        _ => cause(error),
    }
}
