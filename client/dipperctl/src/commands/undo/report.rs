//! Prints the plan, the progress and the result of an undo, as text or as one JSON object per line.

use indicatif::ProgressBar;

use super::{plan::Progress, step::Step};
use crate::{
    failure::{Exit, Failure},
    output::{Format, go_format::quoted, json, print_line, print_note},
};

/// Number of keys listed for each action, except with `--dry-run` or JSON output.
const LISTED_KEYS_MAX: u64 = 50;
/// Number of compared keys between progress updates.
const PROGRESS_KEYS: u64 = 1024;

/// The planned action for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Change,
    Delete,
    Skip(Skip),
}

/// The reason why a key that differs is left as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    LeaseGone,
    ShortLease,
    Lock,
}

impl Action {
    /// Returns its position in [`Report::counts`].
    fn index(self) -> usize {
        match self {
            Self::Create => 0,
            Self::Change => 1,
            Self::Delete => 2,
            Self::Skip(reason) => 3 + reason as usize,
        }
    }
}

/// The reason why a planned write was not made, or did not last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Changed,
    LeaseExpired,
    PermissionDenied,
    TooLarge,
    TooManyOperations,
    OwnerMissing,
    /// The object was written several times, and deleted each time.
    DeletedAgain,
    /// The object's controller has created another one. This is no failure.
    Replaced,
}

pub struct Report {
    is_json: bool,
    lists_all: bool,
    /// Number of keys for each [`Action`].
    counts: [u64; 6],
    /// Number of objects with [`Refusal::Replaced`].
    replaced: u64,
    compared: u64,
    /// Drawn only on a terminal.
    status: ProgressBar,
}

impl Report {
    pub fn new(format: Format, lists_all: bool) -> Result<Self, Failure> {
        if ![Format::Simple, Format::Json].contains(&format) {
            return Err(Failure::new(Exit::BadFeature, "unsupported output format"));
        }
        Ok(Self {
            is_json: format == Format::Json,
            lists_all: lists_all || format == Format::Json,
            counts: [0; 6],
            replaced: 0,
            compared: 0,
            status: ProgressBar::new_spinner(),
        })
    }

    /// Counts a key that has been compared.
    pub fn compared(&mut self) {
        self.compared += 1;
        if self.compared.is_multiple_of(PROGRESS_KEYS) {
            self.status.set_message(format!("compared {} keys", self.compared));
        }
    }

    /// Returns whether no key has been compared.
    pub fn is_empty(&self) -> bool {
        self.compared == 0
    }

    /// Returns the number of planned writes.
    pub fn writes(&self) -> u64 {
        self.counts[..3].iter().sum()
    }

    pub fn step(&mut self, action: Action, step: &Step) -> Result<(), Failure> {
        self.counts[action.index()] += 1;
        if !self.lists_all && self.counts[action.index()] > LISTED_KEYS_MAX {
            return Ok(());
        }
        let (name, reason) = match action {
            Action::Create => ("create", ""),
            Action::Change => ("change", ""),
            Action::Delete => ("delete", ""),
            Action::Skip(Skip::LeaseGone) => ("skip", "lease_gone"),
            Action::Skip(Skip::ShortLease) => ("skip", "short_lease"),
            Action::Skip(Skip::Lock) => ("skip", "lock"),
        };
        if self.is_json {
            let object = json::Object::new().text("action", name).bytes("key", &step.key);
            return self.print(&object.number("lease", step.lease).text("reason", reason).end());
        }
        let remark = match (step.lease, action) {
            (_, Action::Skip(Skip::Lock)) => " (a lock or an election)".to_owned(),
            (id, Action::Skip(Skip::LeaseGone)) => format!(" (lease {id:016x} is gone)"),
            (id, Action::Skip(Skip::ShortLease)) => format!(" (lease {id:016x} is short)"),
            (0, _) => String::new(),
            (id, _) => format!(" (lease {id:016x})"),
        };
        self.print(&format!("{name} {}{remark}", quoted(&step.key)))
    }

    /// Prints a line of the plan: `text`, or else `object` under `name`.
    pub fn detail(&self, text: &str, name: &str, object: json::Object) -> Result<(), Failure> {
        if self.is_json {
            return self.print(&json::Object::new().raw(name, object.end()).end());
        }
        self.print(text)
    }

    /// Ends the list of keys.
    pub fn listed(&self) -> Result<(), Failure> {
        if !self.lists_all && self.counts.iter().any(|count| *count > LISTED_KEYS_MAX) {
            self.print("... (--dry-run lists every key)")?;
        }
        Ok(())
    }

    /// Prints the totals of the plan.
    pub fn planned(&mut self, revision: i64) -> Result<(), Failure> {
        self.status.finish_and_clear();
        self.status = ProgressBar::new_spinner();
        let [create, change, delete, gone, short, locks] = self.counts;
        if self.is_json {
            let totals = json::Object::new().raw("revision", revision).raw("create", create);
            let totals = totals
                .raw("change", change)
                .raw("delete", delete)
                .raw("skip", gone + short + locks);
            return print_line(&json::Object::new().raw("plan", totals.end()).end());
        }
        if gone > 0 {
            let advice = "--drop-expired-leases restores them as permanent keys";
            print_line(&format!("Keys skipped because their lease is gone: {gone}. {advice}"))?;
        }
        if short + locks > 0 {
            print_line(&format!(
                "Keys skipped because they belong to a short lease, a lock or an election: {}. Their holders would not \
                 notice a change",
                short + locks
            ))?;
        }
        print_line(&format!(
            "Back to revision {revision}: {create} to create, {change} to change, {delete} to delete"
        ))
    }

    pub fn writing(&self, progress: Progress) {
        let done = progress.restored + progress.refused;
        self.status
            .set_message(format!("wrote {done} of {} keys", progress.steps));
    }

    /// Prints a note on standard error.
    pub fn note(&self, text: &str) {
        self.status.suspend(|| print_note(text));
    }

    pub fn refused(&mut self, step: &Step, refusal: Refusal) -> Result<(), Failure> {
        let (reason, text) = match refusal {
            Refusal::Changed => ("changed", "another client changed it after the undo started"),
            Refusal::LeaseExpired => ("lease_expired", "its lease expired after the undo started"),
            Refusal::PermissionDenied => ("permission_denied", "you may not write it, or another key of its lease"),
            Refusal::TooLarge => ("too_large", "with its guard it exceeds --max-request-bytes"),
            Refusal::TooManyOperations => ("too_large", "the server's --max-txn-ops allows no transaction"),
            Refusal::OwnerMissing => ("owner_missing", "its owner was not restored"),
            Refusal::DeletedAgain => ("changed", "another client keeps deleting or replacing it"),
            Refusal::Replaced => {
                self.replaced += 1;
                let text = format!("replaced {}: its controller has created another", quoted(&step.key));
                return self.detail(&text, "replaced", json::Object::new().bytes("key", &step.key));
            }
        };
        if self.is_json {
            let object = json::Object::new().text("not_restored", reason);
            return self.print(&object.bytes("key", &step.key).end());
        }
        self.print(&format!("not restored {}: {text}", quoted(&step.key)))
    }

    /// Prints the result. Fails if any key was not restored, in this run or before it was resumed.
    pub fn finished(&self, progress: Progress) -> Result<(), Failure> {
        self.status.finish_and_clear();
        let (restored, refused, steps) = (progress.restored - self.replaced, progress.refused, progress.steps);
        if self.is_json {
            let totals = json::Object::new()
                .raw("restored", restored)
                .raw("not_restored", refused)
                .number("replaced", self.replaced);
            print_line(&json::Object::new().raw("result", totals.end()).end())?;
        } else if self.replaced > 0 {
            let replaced = self.replaced;
            print_line(&format!(
                "Restored {restored} of {steps} keys, and controllers have replaced {replaced}"
            ))?;
        } else {
            print_line(&format!("Restored {restored} of {steps} keys"))?;
        }
        if refused == 0 {
            return Ok(());
        }
        let advice = "Each is listed with its reason. If a key has changed, see `dipperctl history`: a new undo would overwrite it";
        let text = format!("{refused} of {steps} keys were not restored. {advice}");
        Err(Failure::new(Exit::Error, text))
    }

    fn print(&self, line: &str) -> Result<(), Failure> {
        self.status.suspend(|| print_line(line))
    }
}
