//! The flags of `restore`, and the way in which the commands that it prints repeat them.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use kv::backup::{LeasePolicy, ShortLeases};

use super::{
    backup::{self, Selection},
    users::Users,
};
use crate::{
    args::{parse::duration, skipped::SkipArgs},
    failure::Failure,
    support::revisions,
};

const LOCK_WAIT_DEFAULT: Duration = Duration::from_secs(6);
/// Maximum `--lock-wait`. No command can reopen the cluster sooner.
const LOCK_WAIT_MAX: Duration = Duration::from_mins(5);

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a separate flag")]
pub struct Restore {
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Whose users and roles the cluster has afterwards [default: the backup's if the cluster is new, else its own]
    #[arg(long, value_enum)]
    pub(super) users: Option<Users>,
    /// End the renewals of all short leases, or of none, which also gives a new cluster the backup's [default: end those
    /// of locks and elections]
    #[arg(long, value_enum)]
    short_leases: Option<Short>,
    /// The longest TTL of a short lease, whose keys describe the present and are not restored [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    short_ttl: Option<Duration>,
    /// The longest time that the cluster stays closed for the holders of ended leases to find out [default: 6s]
    #[arg(long, value_name = "DURATION", value_parser = lock_wait)]
    lock_wait: Option<Duration>,
    /// Restore even if that leaves authentication disabled for data that had it enabled
    #[arg(long)]
    pub(super) allow_auth_disabled: bool,
    /// Replace the keys even with a backup of another cluster
    #[arg(long)]
    pub(super) allow_other_cluster: bool,
    /// Also continue above this revision, if clients may have seen one that neither the cluster nor the backup shows
    #[arg(long, value_name = "REVISION", value_parser = revisions::parser())]
    pub(super) bump_above: Option<i64>,
    /// Directory in which the replaced state is saved, as the way back [default: the current one]
    #[arg(long, value_name = "DIR")]
    pub(super) undo_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) skipped: SkipArgs,
    /// Check the backup and the cluster, and show what would be lost, but change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Restore without asking
    #[arg(short, long)]
    pub(super) yes: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Short {
    End,
    Keep,
}

impl Restore {
    pub(super) fn lock_wait(&self) -> Duration {
        self.lock_wait.unwrap_or(LOCK_WAIT_DEFAULT)
    }

    pub(super) fn lease_policy(&self) -> LeasePolicy {
        let default = LeasePolicy::default();
        LeasePolicy {
            short_ttl: self
                .short_ttl
                .map_or(default.short_ttl, |ttl| ttl.as_secs().cast_signed()),
            short: match self.short_leases {
                None => default.short,
                Some(Short::End) => ShortLeases::End,
                Some(Short::Keep) => ShortLeases::Keep,
            },
        }
    }

    /// Returns the flags for leases, to append to a command.
    pub(super) fn lease_arguments(&self) -> String {
        let mut arguments = match self.short_leases {
            None => "",
            Some(Short::End) => " --short-leases end",
            Some(Short::Keep) => " --short-leases keep",
        }
        .to_owned();
        for (flag, value) in [("--short-ttl", self.short_ttl), ("--lock-wait", self.lock_wait)] {
            if let Some(value) = value {
                arguments = format!("{arguments} {flag} {}s", value.as_secs_f64());
            }
        }
        arguments
    }

    /// Returns the flags with the operator's decisions, which a command that repeats this one needs.
    pub(super) fn decision_arguments(&self) -> String {
        let mut arguments = self.users.map_or("", Users::argument).to_owned() + &self.lease_arguments();
        if self.allow_auth_disabled {
            arguments += " --allow-auth-disabled";
        }
        if self.allow_other_cluster {
            arguments += " --allow-other-cluster";
        }
        for check in &transfer::checks::Skipped::from(self.skipped.clone()).0 {
            arguments += " --skip-check ";
            arguments += check.name();
        }
        arguments
    }

    /// Returns the flags for this workstation's directories, which every printed command keeps.
    pub(super) fn directory_arguments(&self) -> Result<String, Failure> {
        let mut arguments = String::new();
        for (flag, path) in [
            ("--undo-dir", &self.undo_dir),
            ("--scratch-dir", &self.selection.scratch_dir),
        ] {
            if let Some(path) = path {
                arguments = format!("{arguments} {flag} {}", backup::quoted_path(path)?);
            }
        }
        Ok(arguments)
    }
}

fn lock_wait(text: &str) -> Result<Duration, String> {
    let wait = duration(text)?;
    if wait > LOCK_WAIT_MAX {
        return Err("the cluster can stay closed for at most 5m".to_owned());
    }
    Ok(wait)
}
