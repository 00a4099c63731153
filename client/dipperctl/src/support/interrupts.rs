//! Signal handling for commands that must clean up before they exit.

use std::{
    fs, io, panic,
    path::PathBuf,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use host::{end_process, snapshots::restore::abandon_restore};
use tempfile::TempDir;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    failure::{Exit, Failure},
    output::print_note,
};

/// Attempts to remove a directory in which other threads may still create files.
const REMOVE_ATTEMPTS: usize = 10;

/// Whether the command handles the signals itself, and so decides when to exit.
static IS_HANDLED: AtomicBool = AtomicBool::new(false);
static SURVIVES_HANGUPS: AtomicBool = AtomicBool::new(false);
static HAS_CLEANUP_THREAD: AtomicBool = AtomicBool::new(false);
/// The directories to remove after a signal.
static DIRECTORIES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A listener for SIGINT and SIGTERM. Once it has been created, these signals no longer terminate the process.
pub struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Option<Signal>,
}

impl Interrupts {
    pub fn new() -> Result<Self, Failure> {
        let interrupts = Self::listen()?;
        IS_HANDLED.store(true, Ordering::SeqCst);
        Ok(interrupts)
    }

    fn listen() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: None,
        })
    }

    /// Also listens for SIGHUP, unless the process ignores it.
    pub fn with_hangups(mut self) -> Result<Self, Failure> {
        self.hangup = (!ignores_hangups()).then(|| signal(SignalKind::hangup())).transpose()?;
        Ok(self)
    }

    pub async fn next(&mut self) {
        self.next_unless_hangup(|| false).await;
    }

    /// Like [`Self::next`], but ignores each SIGHUP at which `is_ignored` holds.
    pub async fn next_unless_hangup(&mut self, is_ignored: impl Fn() -> bool) {
        loop {
            tokio::select! {
                _ = self.interrupt.recv() => return,
                _ = self.terminate.recv() => return,
                Some(()) = async { self.hangup.as_mut()?.recv().await } => if !is_ignored() {
                    return;
                },
            }
        }
    }
}

/// Makes the process survive the loss of its terminal from now on, such as a dropped SSH connection.
pub fn survive_hangups() -> Result<(), Failure> {
    SURVIVES_HANGUPS.store(true, Ordering::SeqCst);
    // The handler outlives its listener.
    Ok(signal(SignalKind::hangup()).map(drop)?)
}

/// Calls `create`, and removes its directory before a signal ends the process. A command that creates [`Interrupts`]
/// must drop the directory itself. Must be called outside an async task.
pub fn remove_on_interrupt(create: impl FnOnce() -> Result<TempDir, Failure>) -> Result<TempDir, Failure> {
    clean_up_on_signal()?;
    let mut directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    let directory = create()?;
    directories.push(directory.path().to_owned());
    Ok(directory)
}

/// Makes SIGINT, SIGTERM and SIGHUP remove temporary directories and the data of an unfinished restore before they end
/// the process. Must be called outside an async task.
pub fn clean_up_on_signal() -> Result<(), Failure> {
    if HAS_CLEANUP_THREAD.swap(true, Ordering::SeqCst) {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut interrupts = runtime.block_on(async { Interrupts::listen() })?;
    let hangups = (!ignores_hangups()).then(|| runtime.block_on(async { signal(SignalKind::hangup()) }));
    let mut hangups = hangups.transpose()?;
    thread::Builder::new().spawn(move || {
        runtime.block_on(async {
            loop {
                tokio::select! {
                    () = interrupts.next() => if !IS_HANDLED.load(Ordering::SeqCst) {
                        return;
                    },
                    Some(()) = async { hangups.as_mut()?.recv().await } => if !SURVIVES_HANGUPS.load(Ordering::SeqCst) {
                        return;
                    },
                }
            }
        });
        clean_up_and_exit(Some(Failure::new(Exit::Interrupted, "interrupted")));
    })?;
    Ok(())
}

/// Returns whether the process was started with SIGHUP ignored, as `nohup` does. A handler would override that.
fn ignores_hangups() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, the lowest bit.
    mask.is_some_and(|mask| u128::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}

/// Removes the temporary directories, and ends the process without waiting for its threads.
pub fn clean_up_and_exit(failure: Option<Failure>) {
    // A thread whose files disappear may panic, which must not end the process before the cleanup is complete.
    panic::set_hook(Box::new(|_| thread::sleep(Duration::MAX)));
    // The lock is held until the exit, so that no further directory is created.
    let directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    let remains = |path: &&PathBuf| {
        let fails = || fs::remove_dir_all(path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        (0..REMOVE_ATTEMPTS).all(|_| fails())
    };
    abandon_restore(|restored| {
        // A restore into a scratch directory can no longer recreate it.
        for path in restored.iter().chain(directories.iter().filter(remains)) {
            let path = path.display();
            print_note(&format!("Warning: cannot remove {path}; delete it yourself"));
        }
        if let Some(failure) = &failure {
            print_note(&format!("Error: {}", failure.message));
        }
        end_process(failure.map_or(0, |failure| failure.exit as i32));
    });
}
