//! Gives the crate `transfer` its connections, questions, signals and output.

use std::{
    cell::RefCell,
    future::{pending, poll_fn},
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use dipper_client::{Client, Error};
use futures_util::future::LocalBoxFuture;
use indicatif::{ProgressBar, ProgressFinish};
use tokio::task::spawn_blocking;
use transfer::{
    Download,
    frontend::{Backup, Member, Operator, Question, Site},
    report::{Reporter, Unit},
};

use super::{
    archive::Scratch,
    confirmation::confirm,
    interrupts::{Interrupts, survive_hangups},
    member_clients::member_clients,
    obstacles, standby_health,
};
use crate::{
    args::global::Global,
    failure::explain,
    output::{print_line, print_note, progress},
};

/// Interval between lines with a status when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

impl Site for Global {
    fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    fn connect(&self, endpoints: &[String]) -> Result<Client, transfer::Failure> {
        Ok(self.client_of(endpoints)?)
    }

    async fn members(&self) -> Result<Vec<Member>, transfer::Failure> {
        let members = member_clients(self).await?.into_iter().map(|member| Member {
            name: member.name(),
            is_learner: member.listed.is_learner,
            client: member.client,
        });
        Ok(members.collect())
    }

    fn login(&self) -> Result<Option<(&str, &str)>, transfer::Failure> {
        Ok(self.user_and_password()?)
    }
}

/// The operator at this process's terminal, if it has one.
pub struct Terminal {
    asks: bool,
    interrupts: RefCell<Option<Interrupts>>,
}

impl Terminal {
    pub fn asking() -> Self {
        Self {
            asks: true,
            interrupts: RefCell::default(),
        }
    }

    /// Returns an operator who has given `--yes`.
    pub fn agreeing() -> Self {
        Self {
            asks: false,
            ..Self::asking()
        }
    }

    fn listen(&self) -> Result<(), transfer::Failure> {
        let mut interrupts = self.interrupts.borrow_mut();
        if interrupts.is_none() {
            *interrupts = Some(Interrupts::new()?);
        }
        Ok(())
    }
}

impl Operator for Terminal {
    async fn confirm(&self, question: Question) -> Result<(), transfer::Failure> {
        // Only a move into a cluster that is in use needs --yes in a script.
        let (text, is_optional) = match question {
            Question::MoveAll => ("Move all keys?", true),
            Question::MoveUnwatched => ("Switch anyway?", true),
            Question::MoveInto => ("Move them?", false),
        };
        if !self.asks || (is_optional && !io::stdin().is_terminal()) {
            return Ok(());
        }
        // The leases of an etcd destination are renewed meanwhile.
        let answer = spawn_blocking(move || confirm(text, "no key was moved", "move"));
        Ok(answer.await.expect("asking does not panic")?)
    }

    async fn interrupted(&self) {
        // Without a listener, the signal ends the process.
        if self.listen().is_err() {
            return pending().await;
        }
        poll_fn(|context| {
            let mut interrupts = self.interrupts.borrow_mut();
            let next = interrupts.as_mut().expect("the listener was just created").next();
            std::pin::pin!(next).poll(context)
        })
        .await;
    }

    fn protect(&self) -> Result<(), transfer::Failure> {
        self.listen()?;
        Ok(survive_hangups()?)
    }

    async fn import(&self, download: Download) -> Result<Backup, transfer::Failure> {
        let state = spawn_blocking(move || {
            // The closure must own the whole download, because that keeps the file open.
            let download = download;
            Scratch::of_snapshot(&download.snapshot, Some(&tempfile::env::temp_dir()))
        });
        Ok(state.await.expect("reading a snapshot does not panic")?.into())
    }
}

impl From<Scratch> for Backup {
    fn from(scratch: Scratch) -> Self {
        Self {
            view: scratch.view(),
            place: scratch.place,
            files: Box::new(scratch),
        }
    }
}

/// Prints to the standard streams, with progress bars on a terminal.
pub struct Printer;

impl Reporter for Printer {
    fn note(&self, text: &str) {
        print_note(text);
    }

    fn result(&self, text: &str) {
        // A closed output must not stop a move.
        drop(print_line(text));
    }

    fn status(&self) -> Box<dyn FnMut(String)> {
        let bar = ProgressBar::new_spinner();
        let mut last_logged: Option<Instant> = None;
        Box::new(move |text| {
            if bar.is_hidden() && last_logged.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
                print_note(&text);
                last_logged = Some(Instant::now());
            }
            bar.set_message(text);
            bar.tick();
        })
    }

    fn meter(&self, action: &'static str, unit: Unit) -> Box<dyn Fn(u64, u64)> {
        let bar = match unit {
            Unit::Bytes => progress::bar(0, action),
            Unit::Keys => progress::keys_bar(0, action),
        };
        let bar = bar.with_finish(ProgressFinish::AndClear);
        Box::new(move |done, total| {
            bar.set_length(total);
            bar.set_position(done);
        })
    }

    fn standby_lag(&self, lag: Duration) {
        standby_health::record(lag);
    }

    fn outage<'a>(&self, client: &'a Client, error: &'a Error) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let endpoints = client.endpoints().collect::<Vec<_>>().join(",");
            print_note(&format!("{endpoints} is unavailable, retrying: {}", explain(error)));
            for line in obstacles::find(client, error).await {
                print_note(&line);
            }
        })
    }
}
