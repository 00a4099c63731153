//! The `jepsen` binary: runs fault injection tests and checks recorded histories.

use clap::Parser;
use jepsen::commands::Command;
use std::process::ExitCode;

/// Run workloads and faults against a cluster, and check for data loss and consistency violations.
#[derive(Parser)]
#[command(name = "jepsen", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    Arguments::parse().command.run()
}
