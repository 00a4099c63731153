//! Signal handling for commands that must clean up before they exit.

use std::{
    fs, io,
    path::PathBuf,
    process,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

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
/// The directories to remove after a signal. The cleanup thread runs if there are any.
static DIRECTORIES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A listener for SIGINT and SIGTERM. Once it has been created, these signals no longer terminate the process.
pub struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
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
        })
    }

    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Calls `create`, and removes its directory before SIGINT or SIGTERM ends the process. A command that creates
/// [`Interrupts`] must drop the directory itself. Must be called outside an async task.
pub fn remove_on_interrupt(create: impl FnOnce() -> Result<TempDir, Failure>) -> Result<TempDir, Failure> {
    let mut directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    if directories.is_empty() {
        spawn_cleanup_thread()?;
    }
    let directory = create()?;
    directories.push(directory.path().to_owned());
    Ok(directory)
}

fn spawn_cleanup_thread() -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut interrupts = runtime.block_on(async { Interrupts::listen() })?;
    thread::Builder::new().spawn(move || {
        runtime.block_on(interrupts.next());
        if !IS_HANDLED.load(Ordering::SeqCst) {
            clean_up_and_exit();
        }
    })?;
    Ok(())
}

fn clean_up_and_exit() -> ! {
    // The lock is held until the exit, so that no further directory is created.
    let directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    for path in &*directories {
        let remains = || fs::remove_dir_all(path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        if (0..REMOVE_ATTEMPTS).all(|_| remains()) {
            print_note(&format!(
                "Warning: cannot remove {}; delete it yourself",
                path.display()
            ));
        }
    }
    print_note("Error: interrupted");
    process::exit(Exit::Interrupted as i32)
}
