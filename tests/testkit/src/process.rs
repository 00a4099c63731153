//! Helpers for child processes other than members.

use std::{
    ops::{Deref, DerefMut},
    process::{Child, Command, Output},
};

/// A child process that is killed and reaped when the value is dropped.
pub struct KillOnDrop(pub Child);

impl Deref for KillOnDrop {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // `kill` fails only if the process has already exited. `wait` reaps it either way.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `command`, asserts that it succeeds and returns its stdout.
#[track_caller]
pub fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let status = output.status;
    assert!(status.success(), "{command:?}: {status}\n{}", all_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns stdout followed by stderr.
pub fn all_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}
