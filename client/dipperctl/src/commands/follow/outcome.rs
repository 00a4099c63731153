//! Words the result of `follow` and `move`, and the state in which a failure has left the keys.

use transfer::{
    Cause,
    plan::{Aftermath, Command, Intent, Outcome, Remedy},
    run::{Report, Stopped},
};

use super::{refusals, suggestion::Suggestions};
use crate::{
    failure::Failure,
    output::{print_line, print_note},
};

/// Prints the result of a command that has succeeded.
pub fn print(report: &Report, suggest: &Suggestions<'_>) -> Result<(), Failure> {
    let (command, totals) = (suggest.command, report.totals);
    let prefixes = &command.prefixes;
    warn_if_forced(report, command);
    let text = match report.outcome {
        Outcome::Moved {
            revision,
            was_open,
            is_recorded,
        } => {
            if !is_recorded {
                print_note(&format!(
                    "Warning: the destination is open, but the source may not have recorded that. If doctor or the \
                     alert dipperMoveUnfinished reports this move, run {}",
                    suggest.remedy(Remedy::Resume)
                ));
            }
            print_moved(report, revision, was_open, suggest);
            return Ok(());
        }
        Outcome::Checked => "the move has passed its checks, which do not compare keys; nothing was changed".to_owned(),
        Outcome::Ended => format!("the destination now accepts writes after revision {}", totals.revision),
        Outcome::NothingToAbandon if prefixes.is_empty() => {
            "the source accepts writes; there is no move to abandon".to_owned()
        }
        Outcome::NothingToAbandon => "the source serves these keys; there is no move to abandon".to_owned(),
        Outcome::Abandoned if totals.has_raised_revision => format!(
            "the move was abandoned; the source serves the keys again, after revision {}",
            totals.revision
        ),
        Outcome::Abandoned => "the move was abandoned; the source serves the keys again".to_owned(),
        Outcome::Removed if command.intent == Intent::Abandon => {
            format!(
                "the move was abandoned; {} copied keys were deleted",
                totals.removed_keys
            )
        }
        Outcome::Removed => format!(
            "removed {} keys; the source has no copy of {prefixes} left, and its next compaction frees their space",
            totals.removed_keys
        ),
        Outcome::Following | Outcome::Failed(_) => unreachable!("these outcomes end in a failure"),
    };
    print_line(&text)
}

/// Names what a forced command could not ensure.
fn warn_if_forced(report: &Report, command: &Command) {
    let is_whole = command.prefixes.is_empty();
    match report.outcome {
        _ if !command.is_forced => {}
        Outcome::Ended => print_note(
            "Warning: if the source still runs, its clients may keep writing or renewing their locks there. Unless this \
             is to be an independent copy, stop the source now",
        ),
        Outcome::Abandoned if is_whole && !report.totals.has_departure => print_note(
            "Warning: this source has not recorded the destination's endpoints, so a mistyped one would not be noticed. \
             Make sure that the destination is stopped. The source has kept its revision, so restart the clients that \
             have used the destination",
        ),
        _ => {}
    }
}

/// An output error is not a failure here, because scripts redirect the clients only after exit code 0.
fn print_moved(report: &Report, revision: i64, was_open: bool, suggest: &Suggestions<'_>) {
    let command = suggest.command;
    let detail = match report.pause {
        _ if was_open => "the destination was already open".to_owned(),
        Some(pause) => format!("writes paused for {} ms", pause.as_millis()),
        None => "the destination is now open".to_owned(),
    };
    let next = if !command.prefixes.is_empty() {
        format!(
            "Point the clients of {} at the destination. Later, remove the old copy with --remove-copy.",
            command.prefixes
        )
    } else if report.totals.is_from_etcd && !command.lease_grace.is_zero() {
        format!(
            "Stop the source within {:?}, and point its clients at the destination. etcd confirms renewals until it is \
             stopped, so the destination keeps its leases for that much longer.",
            command.lease_grace
        )
    } else {
        "Stop the source and point its clients at the destination.".to_owned()
    };
    let text = format!("moved at revision {revision}; {detail}\n{next}");
    if print_line(&text).is_err() {
        print_note(&text);
    }
}

/// Returns the failure of a command, which says which cluster is open and what to run next.
pub fn explain(Stopped { mut failure, aftermath }: Stopped, suggest: &Suggestions<'_>) -> Failure {
    if let Cause::Plan(refusal) = &*failure.cause {
        let worded = refusals::describe(refusal, suggest);
        *failure.cause = Cause::Other(Box::new(worded));
    }
    if aftermath == Aftermath::OpenedByOther {
        // That advice assumes a destination without data of its own.
        failure.advice.clear();
    }
    failure.advice.extend(describe(aftermath, suggest));
    failure.into()
}

fn describe(aftermath: Aftermath, suggest: &Suggestions<'_>) -> Option<String> {
    let is_whole = suggest.command.prefixes.is_empty();
    let (resume, abandon) = (suggest.remedy(Remedy::Resume), suggest.remedy(Remedy::Abandon));
    Some(match aftermath {
        Aftermath::Unchanged => return None,
        Aftermath::NotClosed if suggest.command.intent == Intent::Follow => return None,
        Aftermath::NotClosed if is_whole => "The source was not closed by this command".to_owned(),
        Aftermath::NotClosed => "This command closed no keys".to_owned(),
        Aftermath::Reopened if is_whole => "The move was aborted; the source accepts writes".to_owned(),
        Aftermath::Reopened => "The move was aborted; the source serves the keys".to_owned(),
        Aftermath::StillClosed => format!(
            "The move was aborted and the destination was not opened by this command, but the source may still reject \
             writes. When the source is reachable, and no other move is running, run {abandon} to re-enable them"
        ),
        Aftermath::OpenedByOther if is_whole => {
            "Another command has opened the destination, so the source stays closed. Stop the source and point its \
             clients at the destination"
                .to_owned()
        }
        Aftermath::OpenedByOther => format!("Another command has opened the destination. Run {resume}"),
        Aftermath::BothOpen => {
            "Another command opened the destination by force while this one reopened the source, so both accept writes. \
             Stop one of them now"
                .to_owned()
        }
        Aftermath::Unknown if is_whole => format!(
            "The source is closed (alarm CORRUPT), and the destination may or may not be open. When the destination is \
             healthy, run {resume}. If it is lost, stop all of its members for good, then run {}",
            suggest.remedy(Remedy::ForceAbandon)
        ),
        Aftermath::Unknown => format!(
            "The keys may be closed in both clusters. When both are healthy, run {resume}. If that fails, or the \
             destination stays down, run {abandon}"
        ),
        Aftermath::CopyRemains => format!(
            "The source serves the keys. The destination may keep a partial copy until you run this command again, or \
             {abandon}"
        ),
    })
}
