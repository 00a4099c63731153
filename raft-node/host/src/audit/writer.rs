//! Chains and writes the audit log's lines.

use std::{io, thread};

use slog::{Logger, warn};

use super::{Destination, Fields, Head, HeadFile, line::Event, output::Output};
use crate::{StartError, limits::AUDIT_RETRY_EVERY};

pub struct Writer {
    output: Output,
    /// The `member` field of every line.
    member: Fields,
    head: Head,
    head_file: HeadFile,
    /// The head that this process has saved last.
    saved: Option<Head>,
    has_warned: bool,
}

impl Writer {
    pub fn open(destination: &Destination, member: &str, head_file: HeadFile) -> Result<Self, StartError> {
        let output = Output::open(destination)?;
        // The saved head wins a tie, so that a rewritten file does not link to the next line.
        let known = destination.last_line()?.into_iter().chain(head_file.read().0);
        Ok(Self {
            output,
            member: Fields::default().text("member", member),
            head: known.max_by_key(|head| head.seq).unwrap_or(Head::EMPTY),
            head_file,
            saved: None,
            has_warned: false,
        })
    }

    pub fn head(&self) -> Head {
        self.head
    }

    /// Chains `events` and writes their lines. Reports each failure to `on_error`, and tries again. Then checks the
    /// output, and returns its problem.
    pub fn write(&mut self, events: Vec<Event>, logger: &Logger, on_error: impl Fn(String)) -> Option<String> {
        let (mut text, mut done) = (Vec::new(), 0);
        for event in events {
            self.head = self.head.append(&self.member, &event, &mut text);
        }
        while let Err(error) = self.output.write(&text, &mut done) {
            on_error(error.to_string());
            thread::sleep(AUDIT_RETRY_EVERY);
        }
        self.save_head(logger);
        self.output.check().err().map(|error| error.to_string())
    }

    fn save_head(&mut self, logger: &Logger) {
        if self.saved == Some(self.head) {
            return;
        }
        let saved = match self.saved {
            None => self.head_file.save_first(self.head),
            Some(_) => self.head_file.save(self.head),
        };
        match saved {
            Ok(()) => (self.saved, self.has_warned) = (Some(self.head), false),
            Err(error) if error.kind() == io::ErrorKind::NotFound || self.has_warned => {}
            Err(error) => {
                self.has_warned = true;
                warn!(logger, "cannot save the audit log's last hash: a restart may break its chain";
                    "path" => %self.head_file.path().display(), "error" => %error);
            }
        }
    }
}
