//! The process of one member: reads flags and `ETCD_*` variables, starts, and stops on a signal.

mod as_etcd;
mod panics;
mod restart;
mod signals;
mod stopping;
mod supervisor;

use std::{io::Write as _, process::ExitCode, sync::Arc, time::Duration};

use host::{
    StartError,
    addresses::dns::NameServers,
    data_dir::{directory_warnings, holds_member},
    end_process,
    resources::{
        memory::MemoryBudget,
        open_files::{check_open_files, raise_open_files},
    },
    snapshots::restore::import_etcd_restore,
};
use slog::{Logger, error, info, warn};

use self::{
    signals::StopSignals,
    stopping::{Outcome, Stopper},
    supervisor::Supervisor,
};
use crate::{
    allocator,
    config::{Config, LogFormat, LogNote, Parsed, look_up},
    ending::{Ending, Then},
    log_output::{start_log, start_log_to},
    node,
};

/// Runs `dipper`. Must be called before any thread is spawned.
pub fn main() -> ExitCode {
    signals::exit_on_signal();
    restart::restore_process_name();
    let ending = Arc::<Ending>::default();
    match node::check::read_config().map(as_etcd::adapt) {
        Ok(Parsed::Help(text) | Parsed::Version(text)) => {
            write_stdout(&text);
            ExitCode::SUCCESS
        }
        Ok(Parsed::Check { config, notes }) => {
            panics::abort_on_panic(&config, &ending);
            check(&config, &notes)
        }
        Ok(Parsed::CheckWith { args, variables }) => refuse(&restart::as_service(&args, &variables)),
        Ok(Parsed::Run { config, notes }) => {
            panics::abort_on_panic(&config, &ending);
            allocator::configure(config.memory);
            signals::treat_signal_as_clean_stop();
            let (logger, lines) = match start_log(&config.log) {
                Ok(started) => started,
                Err(refusal) => return refuse(&refusal),
            };
            for note in &notes {
                note.log(&logger);
            }
            let outcome = run(&config, ending, &logger);
            node::audit::stop(&config, outcome.has_succeeded(), &logger);
            lines.flush(Duration::from_secs(1));
            if let Then::Restart(order) = &outcome.then
                && !signals::was_received()
            {
                restart::restart(order.as_ref());
                end_process(1);
            }
            end_process(i32::from(!outcome.has_succeeded()))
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

fn run(config: &Config, ending: Arc<Ending>, logger: &Logger) -> Outcome {
    start(config, ending, logger).unwrap_or_else(|refusal| {
        let then = if refusal.exit_code() == 0 {
            info!(logger, "nothing to start"; "reason" => %refusal);
            Then::Succeed
        } else {
            error!(logger, "cannot start"; "error" => %refusal);
            Then::Fail
        };
        eprintln!("dipper: {refusal}");
        Outcome::clean(then)
    })
}

fn start(config: &Config, ending: Arc<Ending>, logger: &Logger) -> Result<Outcome, StartError> {
    let supervisor = Supervisor::from_variables(|name| std::env::var_os(name), logger);
    info!(logger, "starting"; "version" => env!("CARGO_PKG_VERSION"), "etcd_api" => proto::ETCD_VERSION,
        "name" => &config.name, "data_dir" => %config.data_dir.display(), "memory_budget_bytes" => config.memory.bytes());
    let usable_bytes = host::resources::memory::usable_bytes();
    if usable_bytes < config.memory.bytes().saturating_add(MemoryBudget::OVERHEAD_BYTES) {
        warn!(logger, "the member may run out of memory: raise its memory limit or lower --memory-budget";
            "usable_bytes" => usable_bytes, "memory_budget_bytes" => config.memory.bytes());
    }
    check_open_files(raise_open_files()?)?;
    config.check_backups_are_durable()?;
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
    let signals = {
        let _entered = runtime.enter();
        StopSignals::listen()
    };
    let running = prepared.start(&config, Arc::clone(&ending), logger)?;
    let stopper = Stopper {
        config: &config,
        ending,
        supervisor,
        signals,
        unused,
        logger: logger.clone(),
    };
    let outcome = runtime.block_on(stopper.run(running));
    // Detached tasks may still use the runtime, so dropping it could block or panic. The process is about to exit.
    std::mem::forget(runtime);
    Ok(outcome)
}
