//! `man`: generates man pages from the clap definitions. The command is hidden because only the package build uses it.

use std::path::PathBuf;

use clap::{Args, Command};

use crate::failure::Failure;

#[derive(Debug, Args)]
pub struct Man {
    /// Output directory, which must exist
    directory: PathBuf,
}

impl Man {
    pub fn run(self, command: Command) -> Result<(), Failure> {
        // List the global flags only on the top-level page; clap would repeat them on each of about 60 pages.
        let command = command.mut_args(|argument| argument.global(false));
        Ok(clap_mangen::generate_to(with_references(command), self.directory)?)
    }
}

fn with_references(command: Command) -> Command {
    command.mut_subcommands(|command| {
        with_references(command).after_help("dipperctl(1) lists the global flags and environment variables.")
    })
}
