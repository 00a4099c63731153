//! The process of one member: reads flags and `ETCD_*` variables, starts, and stops on a signal.

mod as_etcd;
mod rejoin;
mod signals;
mod supervisor;

use std::{io::Write as _, process::ExitCode, time::Duration};

use host::{
    Cause, StartError,
    data_dir::{Held, Phase, UnusedDir, directory_warnings, holds_member},
    dns::NameServers,
    end_process, import_etcd_restore, lost_files,
    memory::MemoryBudget,
    open_files::{check_open_files, raise_open_files},
    pinned::with_configured_paths,
};
use kv::engine::FileError;
use slog::{Logger, error, info, warn};

use self::{signals::StopSignals, supervisor::Supervisor};
use crate::{
    allocator,
    config::{Config, LogFormat, LogNote, Parsed, look_up},
    log_output::{start_log, start_log_to},
    node::{
        ExitReason, Left, {self},
    },
};

/// Runs `dipper`. Must be called before any thread is spawned.
pub fn main() -> ExitCode {
    signals::exit_on_signal();
    rejoin::restore_process_name();
    // Abort on panic, so that no thread keeps serving after another broke an invariant. The backup storage's threads
    // share no state with the member, and turn a panic into an error.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let is_damage = matches!(FileError::take_raised(), Some(FileError::Damaged(_)));
        let message = panic.payload_as_str().unwrap_or_default();
        let readable = with_configured_paths(message);
        // The member then acknowledges nothing more, and its process may hold the only copy of the data.
        if let Some(loss) = lost_files::check() {
            return eprintln!("dipper: {loss}: {readable}");
        }
        print(panic);
        if readable != message {
            eprintln!("dipper: {readable}");
        }
        if !archive::is_storage_thread() {
            if is_damage {
                rejoin::note_damage();
            }
            std::process::abort();
        }
    }));
    match node::check::read_config().map(as_etcd::adapt) {
        Ok(Parsed::Help(text) | Parsed::Version(text)) => {
            write_stdout(&text);
            ExitCode::SUCCESS
        }
        Ok(Parsed::Check { config, notes }) => check(&config, &notes),
        Ok(Parsed::Run { config, notes }) => {
            allocator::configure(config.memory);
            signals::treat_signal_as_clean_stop();
            let (logger, lines) = match start_log(&config.log) {
                Ok(started) => started,
                Err(refusal) => return refuse(&refusal),
            };
            for note in &notes {
                note.log(&logger);
            }
            let code = run(&config, &logger);
            node::audit::stop(&config, code == ExitCode::SUCCESS, &logger);
            lines.flush(Duration::from_secs(1));
            let has_succeeded = rejoin::restart_if_due() && code == ExitCode::SUCCESS;
            end_process(i32::from(!has_succeeded))
        }
        Err(refusal) => refuse(&refusal),
    }
}

/// Writes to stdout, whose reader may have exited, as `head` does.
fn write_stdout(text: &str) {
    drop(std::io::stdout().write_all(text.as_bytes()));
}

fn refuse(refusal: &StartError) -> ExitCode {
    eprintln!("dipper: {refusal}");
    ExitCode::from(refusal.exit_code() as u8)
}

/// Runs the startup checks and prints a line for each. The first failure determines the exit code.
fn check(config: &Config, notes: &[LogNote]) -> ExitCode {
    let (logger, lines) = match start_log_to(std::io::stderr(), slog::Level::Warning, LogFormat::Console) {
        Ok(started) => started,
        Err(refusal) => return refuse(&refusal),
    };
    for note in notes {
        note.log(&logger);
    }
    let mut code = ExitCode::SUCCESS;
    for (part, found) in node::check::check(config, &logger) {
        lines.flush(Duration::from_secs(1));
        match found {
            Ok(words) => write_stdout(&format!("ok: {part}: {words}\n")),
            Err(refusal) if code == ExitCode::SUCCESS => code = refuse(&refusal),
            Err(refusal) => drop(refuse(&refusal)),
        }
    }
    code
}

fn run(config: &Config, logger: &Logger) -> ExitCode {
    let supervisor = Supervisor::from_variables(|name| std::env::var_os(name), logger);
    match start(config, supervisor, logger) {
        Ok(running) => running,
        Err(refusal) => {
            if refusal.exit_code() == 0 {
                info!(logger, "nothing to start"; "reason" => %refusal);
            } else {
                error!(logger, "cannot start"; "error" => %refusal);
            }
            refuse(&refusal)
        }
    }
}

fn start(config: &Config, mut supervisor: Supervisor, logger: &Logger) -> Result<ExitCode, StartError> {
    info!(logger, "starting"; "version" => env!("CARGO_PKG_VERSION"), "etcd_api" => proto::ETCD_VERSION,
        "name" => &config.name, "data_dir" => %config.data_dir.display(), "memory_budget_bytes" => config.memory.bytes());
    let usable_bytes = host::memory::usable_bytes();
    if usable_bytes < config.memory.bytes().saturating_add(MemoryBudget::OVERHEAD_BYTES) {
        warn!(logger, "the member may run out of memory: raise its memory limit or lower --memory-budget";
            "usable_bytes" => usable_bytes, "memory_budget_bytes" => config.memory.bytes());
    }
    check_open_files(raise_open_files()?)?;
    node::audit::start(config, logger)?;
    supervisor.extend_timeout_during(|| import_etcd_restore(&config.data_dir, config.wal_dir.as_deref(), logger))?;
    for directory in config.directories() {
        for oddity in directory_warnings(directory) {
            warn!(logger, "a directory has unsafe permissions or unrelated files"; "directory" => %directory.display(), "why" => oddity);
        }
    }
    if let Some((archive, _)) = &config.archive {
        node::archive_storage::probe_at_startup(archive, logger)?;
    }
    rejoin::enable(config);
    let mut config = config.clone();
    // As in etcd, run discovery and the URL check only at the first start, because addresses may change later.
    if !holds_member(&config.data_dir) {
        config.discover(|name| NameServers::of_system().srv(name), |host| look_up(host, logger))?;
        config.check_advertised_urls(|host| look_up(host, logger))?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| StartError::unusable("main".as_ref(), "starting its runtime", &error))?;
    let mut prepared = supervisor.extend_timeout_during(|| node::prepare(&mut config, logger))?;
    let unused = prepared.unused.take();
    // Up to this point, a signal exits the process immediately. From here on the member may be the leader, and must
    // transfer leadership before it exits.
    let stops = {
        let _entered = runtime.enter();
        StopSignals::listen()
    };
    let running = prepared.start(&config, logger)?;
    let code = runtime.block_on(serve_until_stopped(
        (running, unused),
        &config,
        (supervisor, stops),
        logger.clone(),
    ));
    // Detached tasks may still use the runtime, so dropping it could block or panic. The process is about to exit.
    std::mem::forget(runtime);
    Ok(code)
}

async fn serve_until_stopped(
    (running, unused): (node::Running, Option<UnusedDir>),
    config: &Config,
    (mut supervisor, mut stops): (Supervisor, StopSignals),
    logger: Logger,
) -> ExitCode {
    let ending = tokio::select! {
        () = stop_requested(&running, &mut stops) => None,
        ending = running.ending() => Some(ending),
        order = running.recovery_order() => {
            rejoin::restart_to_recover(order);
            return stop(running, stops, logger).await;
        }
        never = supervisor.follow(&running, config.election_timeout) => match never {},
    };
    if let Some(loss) = ending.as_ref().and_then(|_| lost_files::check()) {
        return outlive_files(running, loss, config, (supervisor, stops), logger).await;
    }
    if let Some(ending) = &ending
        && let Some(phase) = rejoin::phase_after(ending)
    {
        // A member that the cluster has rejected must stop voting immediately.
        if !ending.is_damage() {
            let restarts = rejoin::prepare(phase, halt(running).await, &logger);
            return ExitCode::from(u8::from(!restarts));
        }
        if rejoin::prepare(phase, running.held().await, &logger) {
            return stop(running, stops, logger).await;
        }
    }
    match ending {
        Some(ExitReason::Dismissed) => {}
        Some(ExitReason::Removed(_)) => supervisor.leaving(),
        _ => supervisor.stopping(),
    }
    let (code, reason, is_rejected) = match ending {
        None => return stop(running, stops, logger).await,
        Some(ExitReason::Dismissed) => return leave(running, supervisor, stops, logger).await,
        Some(ExitReason::Diverged(says)) => {
            let reason = diverged(config, &says, halt(running).await);
            error!(&logger, "this member is exiting"; "reason" => &reason);
            eprintln!("dipper: {reason}");
            return ExitCode::FAILURE;
        }
        Some(ExitReason::Corrupt(reason)) => {
            // Stop gracefully, so that clients move to other members without a failed request.
            stop(running, stops, logger).await;
            eprintln!("dipper: {reason}");
            return ExitCode::FAILURE;
        }
        Some(ExitReason::Removed(says)) => (ExitCode::SUCCESS, removed(config, &running, &says, &logger), true),
        Some(ExitReason::Fatal(fatal)) => {
            error!(&logger, "stopping after a fatal error"; "error" => &fatal.text);
            let reason = with_configured_paths(&fatal.text);
            (ExitCode::FAILURE, reason, fatal.cause == Some(Cause::Amnesia))
        }
    };
    eprintln!("dipper: {reason}");
    // Reset the data directory only if the cluster rejected this member. After any other failure, keep the directory's
    // incarnation ID, because peers may have recorded it.
    match unused.filter(|_| is_rejected) {
        Some(unused) => undo_first_start(running, unused, stops, logger).await,
        // `running` owns a runtime, which must not be dropped inside this one. Process exit cleans it up.
        None => std::mem::forget(running),
    }
    code
}

/// Keeps a member that has lost its files running, until a peer has its data or a stop signal arrives.
async fn outlive_files(
    running: node::Running,
    loss: &str,
    config: &Config,
    (mut supervisor, mut stops): (Supervisor, StopSignals),
    logger: Logger,
) -> ExitCode {
    tokio::select! {
        () = stops.next() => {}
        () = running.until_dispensable(loss) => {}
        never = supervisor.follow(&running, config.election_timeout) => match never {},
    }
    supervisor.stopping();
    let code = stop(running, stops, logger).await;
    eprintln!("dipper: {loss}");
    code
}

/// Resolves after a stop signal, once load balancers have noticed. A second signal skips that wait.
async fn stop_requested(running: &node::Running, stops: &mut StopSignals) {
    stops.next().await;
    tokio::select! {
        biased;
        () = running.announce_stop() => {}
        () = stops.next() => {}
    }
}

/// Logs this member's removal, and returns its exit message. Records a removal that only a peer has told it of, because
/// members that a recovery has removed could otherwise form their old quorum again at their next start.
fn removed(config: &Config, running: &node::Running, says: &str, logger: &Logger) -> String {
    as_etcd::log_removed(logger);
    let removed = StartError::removed(running.member(), says);
    info!(logger, "this member is exiting"; "reason" => %removed);
    let view = running.published().view.load();
    let is_listed = view.membership().member(running.member().0).is_some();
    if is_listed
        && view.applied().index > 0
        && let Err(error) = config.auto_dir().mark(Phase::Removed)
    {
        error!(logger, "cannot record that this member was removed"; "error" => %error);
    }
    format!("{removed}. It has writes up to revision {}", view.revision())
}

/// Stops the member without draining, even if a thread is hung. Returns the history that it holds.
async fn halt(running: node::Running) -> Option<Held> {
    let halted = tokio::time::timeout(crate::limits::STOP_MAX, tokio::spawn(running.halt())).await;
    halted.ok()?.expect("a panic in any task aborts the process")
}

/// Returns the exit message of a diverged member that an operator must replace.
fn diverged(config: &Config, says: &str, held: Option<Held>) -> String {
    let revision = held.map_or_else(
        || "an unknown revision".to_owned(),
        |held| format!("revision {}", held.revision),
    );
    let wal_dir = config
        .wal_dir
        .as_ref()
        .map(|dir| format!(" --wal-dir {}", dir.display()));
    format!(
        "the cluster has continued with another history than this member ({says}). This member has data up to \
         {revision}, which may include acknowledged writes that the cluster lacks. That data is untouched: save it with \
         `dipperctl snapshot save --data-dir {}{} FILE`. Then run `dipperctl member replace {}`, and start this member \
         with empty directories",
        config.data_dir.display(),
        wal_dir.unwrap_or_default(),
        config.name
    )
}

/// Removes the files of a first start that the cluster rejected. A signal may interrupt the cleanup, which is no worse
/// than a crash.
async fn undo_first_start(running: node::Running, unused: UnusedDir, mut stops: StopSignals, logger: Logger) {
    let undone = tokio::task::spawn_blocking(move || running.undo_first_start(unused, &logger));
    tokio::select! {
        _ = tokio::time::timeout(crate::limits::STOP_MAX, undone) => {}
        () = stops.next() => {}
    }
}

/// Waits until a draining member has been removed from the cluster, or until a stop signal. A member that cannot leave
/// restarts, to serve clients again.
async fn leave(running: node::Running, mut supervisor: Supervisor, mut stops: StopSignals, logger: Logger) -> ExitCode {
    let member = running.member();
    let task_logger = logger.clone();
    let left = tokio::spawn(async move { running.leave(&task_logger).await });
    tokio::select! {
        left = left => match left.expect("a panic in any task aborts the process") {
            Left::Yes(held) => {
                if !rejoin::prepare((Phase::Removed, "it has left the cluster"), held, &logger) {
                    supervisor.leaving();
                }
                as_etcd::log_removed(&logger);
                eprintln!("dipper: {}", StartError::removed(member, "it drained its clients and left"));
            }
            Left::No => {
                warn!(logger, "this member's removal is not confirmed: restarting, to vote and serve clients until it is");
                rejoin::restart();
            }
        },
        () = stops.next() => info!(logger, "received a stop signal before this member was removed"),
        never = supervisor.wait_for_leave() => match never {},
    }
    ExitCode::SUCCESS
}

async fn stop(running: node::Running, mut stops: StopSignals, logger: Logger) -> ExitCode {
    let task_logger = logger.clone();
    let stopped = tokio::spawn(async move { running.stop(&task_logger).await });
    tokio::select! {
        stopped = stopped => ExitCode::from(u8::from(stopped.is_err() || lost_files::check().is_some())),
        () = tokio::time::sleep(crate::limits::STOP_MAX) => {
            // Exiting is safe even if a thread is hung, because acknowledged writes are already on disk.
            error!(logger, "graceful shutdown timed out: exiting immediately");
            ExitCode::FAILURE
        }
        () = stops.next() => {
            info!(logger, "received a second stop signal: exiting immediately");
            ExitCode::FAILURE
        }
    }
}
