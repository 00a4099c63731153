//! Waits for the key that quits `top`.

use std::{
    io::{self, IsTerminal as _, Read as _},
    os::fd::AsRawFd as _,
    thread,
};

use termios::{ECHO, ICANON, TCSANOW, Termios, VMIN, VTIME, tcsetattr};
use tokio::sync::oneshot;

use crate::{failure::Failure, support::interrupts::Interrupts};

/// The terminal on standard input, with line buffering and echo turned off until this value is dropped.
pub struct Keyboard {
    original: Termios,
    pressed: oneshot::Receiver<()>,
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
        let (sender, pressed) = oneshot::channel();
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
            let mut keys = input.lock().bytes().map_while(Result::ok);
            if keys.any(|key| key.eq_ignore_ascii_case(&b'q')) {
                sender.send(()).ok();
            }
        })?;
        Ok(Some(keyboard))
    }

    /// Waits until the user presses `q`, or for SIGINT or SIGTERM.
    pub async fn quit(&mut self) {
        tokio::select! {
            Ok(()) = &mut self.pressed => {}
            () = self.interrupts.next() => {}
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        tcsetattr(io::stdin().as_raw_fd(), TCSANOW, &self.original).ok();
    }
}
