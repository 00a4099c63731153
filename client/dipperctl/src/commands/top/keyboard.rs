//! Reads the keys that pause and quit `top`.

use std::{
    io::{self, IsTerminal as _, Read as _},
    os::fd::AsRawFd as _,
    thread,
};

use termios::{ECHO, ICANON, TCSANOW, Termios, VMIN, VTIME, tcsetattr};
use tokio::sync::mpsc;

use crate::{failure::Failure, support::interrupts::Interrupts};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// Pauses or resumes.
    Pause,
    Quit,
}

/// The terminal on standard input, with line buffering and echo turned off until this value is dropped.
pub struct Keyboard {
    original: Termios,
    pressed: mpsc::Receiver<Key>,
    /// SIGINT and SIGTERM must not end the process before the terminal is restored.
    interrupts: Interrupts,
}

impl Keyboard {
    /// Starts to read keys. Returns `None` if standard input is not a terminal.
    pub fn open() -> Result<Option<Self>, Failure> {
        let input = io::stdin();
        if !input.is_terminal() {
            return Ok(None);
        }
        let (sender, pressed) = mpsc::channel(1);
        let keyboard = Self {
            original: Termios::from_fd(input.as_raw_fd())?,
            pressed,
            interrupts: Interrupts::new()?,
        };
        let mut unbuffered = keyboard.original;
        unbuffered.c_lflag &= !(ICANON | ECHO);
        (unbuffered.c_cc[VMIN], unbuffered.c_cc[VTIME]) = (1, 0);
        tcsetattr(input.as_raw_fd(), TCSANOW, &unbuffered)?;
        // Tokio's `stdin` cannot cancel a read, so it would keep the process alive until the next key.
        thread::Builder::new().spawn(move || {
            for byte in input.lock().bytes().map_while(Result::ok) {
                let key = match byte.to_ascii_lowercase() {
                    b'p' | b' ' => Key::Pause,
                    b'q' => Key::Quit,
                    _ => continue,
                };
                // Later input belongs to the shell.
                if sender.blocking_send(key).is_err() || key == Key::Quit {
                    break;
                }
            }
        })?;
        Ok(Some(keyboard))
    }

    /// Waits for the next key. SIGINT and SIGTERM count as [`Key::Quit`].
    pub async fn next(&mut self) -> Key {
        tokio::select! {
            Some(key) = self.pressed.recv() => key,
            () = self.interrupts.next() => Key::Quit,
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        tcsetattr(io::stdin().as_raw_fd(), TCSANOW, &self.original).ok();
    }
}
