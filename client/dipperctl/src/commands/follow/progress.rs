//! Shows the progress of `follow` and `move`.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use crate::output::print_note;

/// Interval between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A progress display: a spinner on a terminal, otherwise periodic log lines.
pub struct Progress {
    bar: ProgressBar,
    last_logged: Option<Instant>,
}

impl Progress {
    pub fn new() -> Self {
        Self {
            bar: ProgressBar::new_spinner(),
            last_logged: None,
        }
    }

    pub fn report(&mut self, text: String) {
        if self.bar.is_hidden() && self.last_logged.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
            print_note(&text);
            self.last_logged = Some(Instant::now());
        }
        self.bar.set_message(text);
        self.bar.tick();
    }
}
