//! Runs the plan of a restore, and says in which state a failure or a signal has left the cluster.

use std::{cell::Cell, env, time::Duration};

use dipper_client::Client;
use proto::node::Place;
use transfer::{
    frontend,
    restore::{
        self, Aftermath, Direct, Mirror, Restored, Restoring, Saved, Staged, WayBack, WayBackTarget,
        plan::REOPENS_AFTER, position_of,
    },
};

use super::{
    archivers::await_archive,
    plan::{Course, Plan},
    present::Present,
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{counted, print_line, print_note, shell},
    support::{
        interrupts::{Interrupts, survive_hangups},
        revisions,
    },
};

pub const UNCHANGED: &str = "nothing was changed";

pub async fn run(plan: Plan, client: &Client, global: &Global) -> Result<(), Failure> {
    let words = shell::connection_words(&global.endpoints, env::args_os());
    let words: Vec<String> = words.iter().map(|word| shell::quote(word)).collect();
    let directories = plan.directories.clone();
    let command = |arguments: &str| format!("{} restore {arguments}{directories}", words.join(" "));
    let repeat = command(&plan.request.source);
    let status = plan.status.clone();
    let is_staged = matches!(plan.course, Course::Staged { .. });
    let way_back = match &plan.course {
        Course::Staged { way_back, .. } | Course::Upgrading { way_back, .. } => Some(way_back.clone()),
        Course::Empty => None,
    };
    // Once it has cleared the cluster, only this command can open it, so it outlasts its terminal.
    let is_clearing = Cell::new(false);
    // This is printed first, because the process may be killed without a chance to print it.
    let announce = |way_back: &str| {
        if !is_staged {
            is_clearing.set(true);
            print_note(&format!(
                "Replacing the keys. If this is interrupted, the cluster stays closed until you run:\n  {repeat}"
            ));
        }
        if !way_back.is_empty() {
            print_note(&format!("To go back, run:\n  {}", command(way_back)));
        }
    };
    let restoring = Restoring::new(client);
    let mut interrupts = Interrupts::new()?.with_hangups()?;
    survive_hangups()?;
    let failure = tokio::select! {
        result = Box::pin(replace(plan, &restoring, announce)) => match result {
            Ok(()) => return Ok(()),
            Err(failure) => failure,
        },
        () = interrupts.next_unless_hangup(|| is_clearing.get()) => Failure::new(Exit::Interrupted, "interrupted"),
    };
    let aftermath = restore::stop(&restoring, &status).await;
    if let (Aftermath::Unchanged, Some(way_back)) = (&aftermath, way_back) {
        way_back.discard();
    }
    let state = describe(aftermath, is_staged, &repeat);
    Err(Failure::new(failure.exit, format!("{}. {state}", failure.message)))
}

async fn replace(plan: Plan, restoring: &Restoring, announce: impl FnOnce(&str)) -> Result<(), Failure> {
    let Plan {
        status,
        backup,
        request,
        summary,
        course,
        ..
    } = plan;
    let direct = |request| Direct {
        restoring,
        request,
        status: &status,
        backup: backup.state.view(),
    };
    let restored = match course {
        Course::Staged {
            way_back,
            present,
            changes,
        } => {
            let (store, _directory) = present.state.into_parts();
            let mirror = Mirror {
                download: present.download,
                store,
                changes,
            };
            let staged = Staged {
                restoring,
                request,
                status: &status,
                backup: backup.state.view(),
                way_back: &way_back,
                staged_bytes: summary.staged_bytes,
            };
            Box::pin(staged.run(mirror, announce)).await?
        }
        Course::Empty => Box::pin(direct(request).run(async |_| Ok(None), announce)).await?,
        Course::Upgrading { way_back, archivers } => {
            let save = async |revision| {
                let saved = save(restoring.client(), &way_back, status.live_bytes, revision);
                let (saved, ()) = tokio::join!(saved, await_archive(&archivers, revision));
                Ok(Some(saved?))
            };
            Box::pin(direct(request).run(save, announce)).await?
        }
    };
    print_result(&restored, backup.state.view().keys_total() - summary.omitted.count)
}

/// Saves the state of a cluster that is closed at `revision`.
async fn save(client: &Client, target: &WayBackTarget, live_bytes: u64, revision: i64) -> Result<Saved, Failure> {
    let Present { download, state } = Present::read(client, live_bytes).await?;
    let position = position_of(&download, &state.view())?;
    if position.revision != revision {
        let text = format!("a member has sent revision {} instead of {revision}", position.revision);
        return Err(Failure::new(Exit::Error, text));
    }
    Ok(Saved {
        way_back: WayBack::begin(target, &download, position).await?.finish().await?,
        state: frontend::Backup {
            view: state.view(),
            place: Place::default(),
            files: Box::new(state),
        },
    })
}

fn print_result(restored: &Restored, keys: u64) -> Result<(), Failure> {
    let seconds = |pause: Duration| display::seconds(pause.as_secs_f64());
    revisions::warn_if_long(restored.revision);
    print_line(&format!(
        "restored {} at revision {}, and ended {}; writes paused for {}, and reads for {}",
        counted(keys, "key"),
        restored.revision,
        counted(restored.ended_leases, "lease"),
        seconds(restored.write_pause),
        seconds(restored.read_pause)
    ))
}

/// Returns a sentence on the cluster's state after a failure. `repeat` is this command.
fn describe(aftermath: Aftermath, is_staged: bool, repeat: &str) -> String {
    let seconds = REOPENS_AFTER.as_secs();
    match aftermath {
        Aftermath::Unchanged => format!("The cluster is open, and {UNCHANGED}"),
        Aftermath::Cleared => {
            format!("The cluster stays closed until a restore finishes. To repeat this one, run:\n  {repeat}")
        }
        Aftermath::Committed => "The restore is committed, so the cluster finishes it and opens".to_owned(),
        Aftermath::Finished => "The restore has finished nevertheless".to_owned(),
        Aftermath::Superseded(source) => format!("The latest restore is that of {source}; see `dipperctl doctor`"),
        Aftermath::Unknown if is_staged => format!(
            "The cluster's state is unknown. It finishes the restore if that was committed, and otherwise reopens \
             unchanged within {seconds} s. `dipperctl doctor` shows which"
        ),
        Aftermath::Unknown => format!(
            "The cluster's state is unknown. If no key was deleted yet, it reopens after {seconds} s. Otherwise \
             `dipperctl doctor` reports that it is closed, and this finishes the restore:\n  {repeat}"
        ),
    }
}
