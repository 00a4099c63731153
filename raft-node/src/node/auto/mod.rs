//! Automatic membership (`--initial-cluster-state auto`): the I/O around the decisions in `replica::auto`.
//!
//! ```text
//!   waiting    before the member starts: founds or joins
//!   leaving    before that, if it has data that it cannot use: moves the data
//!   restore    founding from the archive
//!   running    after it has started: the leader's steps, and noticing the member's own removal
//!   reports    serves and polls the reports on the peer ports
//! ```
//! A running member that turns out to be damaged or removed records that in its directory and restarts its process, so
//! that all of these cases take the same path through `waiting`.

mod leaving;
mod reports;
mod restore;
pub(super) mod running;
pub(super) mod waiting;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use api::metrics::MembershipMetrics;
use aws_lc_rs::hmac;
use host::{
    StartError,
    data_dir::{AutoDir, holds_member},
};
use proto::node::{DeclaredMember, Member, Membership};
use replica::auto::is_at;
use slog::{Logger, info, warn};

pub use self::reports::PAGE;
use crate::{
    config::{AutoConfig, Config},
    limits,
    peer::Credentials,
};

/// An automatic step, as the `step` label of `dipper_membership_steps_total` names it.
#[derive(Clone, Copy, Debug)]
enum Counted {
    Found,
    Restore,
    Join,
    SetAside,
    Add,
    Promote,
    RemoveLost,
    RemoveDamaged,
    RemoveUndeclared,
    Disarm,
    Move,
    Keep,
}

/// The labels of [`Counted`], in the same order.
const STEPS: [&str; 12] = [
    "found",
    "restore",
    "join",
    "set_aside",
    "add",
    "promote",
    "remove_lost",
    "remove_damaged",
    "remove_undeclared",
    "disarm",
    "move",
    "keep",
];

/// A kind of problem, in the order of [`MembershipMetrics::PROBLEMS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    InvalidList,
    JoinSecret,
    Stuck,
    NotAsDeclared,
    Waiting,
}

/// The state of automatic membership that outlives the member's startup.
pub struct Automatic {
    name: String,
    token: String,
    config: AutoConfig,
    dir: AutoDir,
    /// The last valid list of declared members. It is empty if the list has been invalid since the member started.
    declared: Mutex<Vec<DeclaredMember>>,
    key: Option<hmac::Key>,
    credentials: Credentials,
    election_timeout: Duration,
    steps: [AtomicU64; STEPS.len()],
    /// The reason for each current problem.
    problems: Mutex<BTreeMap<Problem, String>>,
    list_problem: Mutex<Repeated>,
    logger: Logger,
}

impl Automatic {
    /// Reads the list and the secret. Returns `None` unless `config` selects automatic membership.
    pub fn new(config: &Config, credentials: &Credentials, logger: &Logger) -> Result<Option<Arc<Self>>, StartError> {
        let Some(auto) = &config.auto else { return Ok(None) };
        let declared = match auto.declared() {
            // A mistyped list must not stop a cluster at its next restart. `reload` reports it.
            Err(_) if holds_member(&config.data_dir) => Vec::new(),
            declared => declared?,
        };
        Ok(Some(Arc::new(Self {
            name: config.name.clone(),
            token: config.initial_cluster_token.clone(),
            config: auto.clone(),
            dir: config.auto_dir(),
            declared: Mutex::new(declared),
            key: auto.secret()?.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, &secret)),
            credentials: credentials.clone(),
            election_timeout: config.election_timeout,
            steps: Default::default(),
            problems: Mutex::default(),
            list_problem: Mutex::default(),
            logger: logger.clone(),
        })))
    }

    pub(super) fn declared(&self) -> Vec<DeclaredMember> {
        self.declared.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether `table` lacks a declared member. That is assumed while the list is invalid.
    pub(super) fn expects_more(&self, table: &Membership) -> bool {
        let is_absent = |declared: &DeclaredMember| !table.members.iter().any(|member| is_at(member, declared));
        self.problem(Problem::InvalidList).is_some() || self.declared().iter().any(is_absent)
    }

    /// Reads the list again, and keeps the previous one if the file is unusable.
    fn reload(&self) {
        let declared = self.config.declared();
        self.set_problem(Problem::InvalidList, declared.as_ref().err().map(ToString::to_string));
        match declared {
            Ok(members) if members != self.declared() => {
                let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
                info!(self.logger, "the declared members have changed"; "members" => names.join(","));
                *self.declared.lock().unwrap_or_else(PoisonError::into_inner) = members;
            }
            Ok(_) => {}
            Err(error) => {
                let mut problem = self.list_problem.lock().unwrap_or_else(PoisonError::into_inner);
                if problem.is_due(&error.to_string()) {
                    warn!(self.logger, "keeping the previous list of declared members"; "error" => %error);
                }
            }
        }
    }

    /// Declares the members of `table` if there has been no valid list, so that this member can still repair others.
    fn fall_back_to(&self, table: &Membership) {
        let mut declared = self.declared.lock().unwrap_or_else(PoisonError::into_inner);
        if declared.is_empty() {
            let declare = |member: &Member| DeclaredMember {
                name: member.name.clone(),
                peer_urls: member.peer_urls.clone(),
            };
            declared.extend(table.members.iter().filter(|member| member.has_served()).map(declare));
            declared.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }

    fn set_problem(&self, problem: Problem, reason: Option<String>) {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        match reason {
            Some(reason) => problems.insert(problem, reason),
            None => problems.remove(&problem),
        };
    }

    fn problem(&self, problem: Problem) -> Option<String> {
        let problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        problems.get(&problem).cloned()
    }

    /// Returns the kind and the reason of each current problem.
    pub fn problems(&self) -> Vec<(&'static str, String)> {
        let problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let named = |(problem, reason)| (MembershipMetrics::PROBLEMS[problem as usize], reason);
        problems.into_iter().map(named).collect()
    }

    fn count(&self, step: Counted) {
        self.steps[step as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn metrics(&self) -> MembershipMetrics {
        let counts = self.steps.iter().map(|count| count.load(Ordering::Relaxed));
        MembershipMetrics {
            declared: self.declared().len(),
            steps: STEPS.into_iter().zip(counts).collect(),
            problems: self.problems(),
        }
    }
}

/// Limits how often a polling loop logs the same message.
#[derive(Default)]
pub(super) struct Repeated(Option<(String, Instant)>);

impl Repeated {
    pub(super) fn is_due(&mut self, message: &str) -> bool {
        let is_recent = |(last, at): &(String, Instant)| last == message && at.elapsed() < limits::MEMBERSHIP_LOG_EVERY;
        let is_due = !self.0.as_ref().is_some_and(is_recent);
        if is_due {
            self.0 = Some((message.to_owned(), Instant::now()));
        }
        is_due
    }
}
