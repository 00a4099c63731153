//! Passes notes and progress to the calling program. Like a logger, its reporter is set once for the process.

use std::{sync::OnceLock, time::Duration};

use dipper_client::{Client, Error};
use futures_util::future::LocalBoxFuture;

static REPORTER: OnceLock<&'static dyn Reporter> = OnceLock::new();

/// The receiver of everything that a command has to say before it ends.
pub trait Reporter: Sync {
    /// Shows a note or a warning.
    fn note(&self, text: &str);

    /// Shows a result that a script may read.
    fn result(&self, text: &str);

    /// Returns a display of a changing status, which ends when it is dropped.
    fn status(&self) -> Box<dyn FnMut(String)>;

    /// Returns a display of `action`, which takes the amount done and the total. It ends when it is dropped.
    fn meter(&self, action: &'static str, unit: Unit) -> Box<dyn Fn(u64, u64)>;

    /// Records that a standby had all changes of its source this long ago.
    fn standby_lag(&self, lag: Duration);

    /// Shows that requests to `client` fail with `error`, and are retried.
    fn outage<'a>(&self, client: &'a Client, error: &'a Error) -> LocalBoxFuture<'a, ()>;
}

#[derive(Clone, Copy, Debug)]
pub enum Unit {
    Bytes,
    Keys,
}

/// Sets the reporter of this process, unless it has one.
pub fn set_reporter(reporter: &'static dyn Reporter) {
    REPORTER.get_or_init(|| reporter);
}

fn reporter() -> &'static dyn Reporter {
    *REPORTER
        .get()
        .expect("the program sets a reporter before it runs a command")
}

pub(crate) fn note(text: &str) {
    reporter().note(text);
}

pub(crate) fn result(text: &str) {
    reporter().result(text);
}

pub(crate) fn meter(action: &'static str, unit: Unit) -> Box<dyn Fn(u64, u64)> {
    reporter().meter(action, unit)
}

pub(crate) fn standby_lag(lag: Duration) {
    reporter().standby_lag(lag);
}

pub(crate) async fn outage(client: &Client, error: &Error) {
    reporter().outage(client, error).await;
}

/// A display of a changing status.
pub(crate) struct Progress(Box<dyn FnMut(String)>);

impl Progress {
    pub fn new() -> Self {
        Self(reporter().status())
    }

    pub fn report(&mut self, text: String) {
        (self.0)(text);
    }
}
