//! Asks the operator before a command changes a cluster.

use std::io::{self, IsTerminal, Write};

use crate::failure::{Exit, Failure};

/// Fails unless the operator answers `question` with yes. `unchanged` and `verb` complete the error, as in "nothing was
/// written" and "write".
pub fn confirm(question: &str, unchanged: &str, verb: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        let text = format!("{unchanged}: standard input is not a terminal. Add --yes to {verb} without confirmation");
        return Err(Failure::new(Exit::Error, text));
    }
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()) {
        return Ok(());
    }
    Err(Failure::new(Exit::Error, format!("canceled: {unchanged}")))
}
