//! `dipperctl`: an etcdctl-compatible command line client (same commands, output and exit codes) and a load generator,
//! built on `dipper-client`.
//!
//! This file parses the command line and dispatches to a command. Each module depends only on those listed after it:
//!
//! - `help`: examples and usage errors
//! - `suggest`: the flag or command that a user probably meant
//! - `commands`: the commands and their arguments
//! - `support`: member clients, archive access, retries and signal handling
//! - `args`: global flags and shared argument parsing
//! - `output`: printing in each `--write-out` format
//! - `failure`: error messages and exit codes

// These macros panic on a closed pipe. The functions in `output` do not.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod commands;
mod failure;
mod help;
mod output;
mod suggest;
mod support;

/// The global allocator. mimalloc replaces the C library's allocator, which takes about 20% of the client's CPU time
/// per request.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::{ffi::OsString, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};

use crate::{
    args::{
        global::{self, Global},
        program::{self, API_VERSION},
        syntax,
    },
    commands::{
        alarm, audit,
        auth::{self, role, user},
        bench, check, completion, defrag, doctor, downgrade, endpoint, follow, guard, history, keys, lease, lock, man,
        member, mirror, offline, recover, restore, snapshot, top, txn, undo, watch, zone,
    },
    failure::{Exit, Failure},
    output::{Format, print_line, print_note},
    support::obstacles,
};

#[derive(Debug, Parser)]
#[command(
    name = "dipperctl",
    about = "A command line client for Dipper and etcd",
    disable_version_flag = true,
    // Scripts may repeat a flag that a shell variable already contains. The last occurrence wins.
    args_override_self = true
)]
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Put a key; the value is read from standard input if omitted
    Put(keys::Put),
    /// Get a key or a range of keys
    Get(keys::Get),
    /// Delete a key or a range of keys
    Del(keys::Del),
    /// Run a transaction read from standard input
    Txn(txn::Txn),
    /// Watch a key or a range of keys and print events
    Watch(watch::Watch),
    /// Show who changed a key and when, with a diff of each change
    History(history::History),
    /// Put a key or a range of keys back to an earlier time or revision
    Undo(undo::Undo),
    /// Compact the history before a revision
    #[command(alias = "compact")]
    Compaction(keys::Compaction),
    /// Grant, revoke, list and renew leases
    #[command(subcommand)]
    Lease(lease::Lease),
    /// Acquire a lock and hold it until interrupted or until a command exits
    Lock(lock::Lock),
    /// Campaign in an election, or observe its leader
    Elect(lock::Elect),
    /// List, add, remove and replace members
    #[command(subcommand)]
    Member(member::Member),
    /// List zones, choose the leader's zone, and drain a zone for maintenance
    #[command(subcommand)]
    Zone(zone::Zone),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(auth::Auth),
    /// Manage users
    #[command(subcommand)]
    User(user::User),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(role::Role),
    /// Verify a member's audit log
    #[command(subcommand)]
    Audit(audit::Audit),
    /// Query each endpoint for its health, status or hash
    Endpoint(endpoint::Endpoint),
    /// List or disarm alarms
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    /// Defragment each endpoint (Dipper reclaims space automatically)
    Defrag(defrag::Defrag),
    /// Check whether another version can use a member's data directory
    Migrate(offline::Migrate),
    /// Print the hash of the key-value history in a snapshot
    Hashkv(offline::HashKv),
    /// Downgrade an etcd cluster to an earlier version
    #[command(subcommand)]
    Downgrade(downgrade::Downgrade),
    /// Transfer leadership to another member
    MoveLeader(endpoint::MoveLeader),
    /// Save, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Replace the keys of the running cluster with those of a snapshot or an archive
    Restore(Box<restore::Restore>),
    /// Copy keys to another cluster and keep mirroring their changes
    MakeMirror(mirror::MakeMirror),
    /// Replicate this cluster to another one, preserving revisions
    Follow(follow::Follow),
    /// Switch over to another cluster: catch it up, stop writes here, and enable writes there
    Move(follow::Move),
    /// Run a load test or a consistency check against the cluster
    #[command(subcommand)]
    Check(check::Check),
    /// Diagnose the cluster and suggest fixes
    Doctor(doctor::Doctor),
    /// Close this host's connections to a member that has gone silent
    Guard(guard::Guard),
    /// Make one surviving member the cluster after the loss of a quorum
    Recover(recover::Recover),
    /// Show live request statistics by client, user, method and key
    Top(top::Top),
    /// Benchmark the cluster's throughput and latency
    Bench(bench::Bench),
    /// Generate a shell completion script
    Completion(completion::Completion),
    /// Write a man page for each command to a directory
    #[command(hide = true)]
    Man(man::Man),
    /// Show the global flags
    Options,
    /// Print the version
    #[command(long_flag = "version")]
    Version,
}

impl Command {
    fn needs_cluster(&self) -> bool {
        match self {
            Self::Audit(_)
            | Self::Completion(_)
            | Self::Hashkv(_)
            | Self::Man(_)
            | Self::Migrate(_)
            | Self::Options
            | Self::Version => false,
            Self::Snapshot(snapshot) => snapshot.needs_cluster(),
            Self::Defrag(defrag) => defrag.needs_cluster(),
            _ => true,
        }
    }

    /// Returns the formats of a command that prints text instead of refusing the others.
    fn lenient_formats(&self) -> Option<&'static [Format]> {
        use snapshot::Snapshot;
        match self {
            Self::Bench(_) | Self::Snapshot(Snapshot::Verify(_)) => Some(Format::SIMPLE_AND_JSON),
            Self::Snapshot(Snapshot::List(_)) => Some(&[Format::Json, Format::Simple, Format::Table]),
            Self::Snapshot(Snapshot::Save(_) | Snapshot::Restore(_) | Snapshot::Keygen(_) | Snapshot::Decrypt(_))
            | Self::Auth(auth::Auth::Enable | auth::Auth::Disable)
            | Self::Audit(_)
            | Self::Check(_)
            | Self::Compaction(_)
            | Self::Defrag(_)
            | Self::Follow(_)
            | Self::Guard(_)
            | Self::MakeMirror(_)
            | Self::Migrate(_)
            | Self::Move(_)
            | Self::Restore(_)
            | Self::Version => Some(&[Format::Simple]),
            _ => None,
        }
    }

    /// Returns whether the command must also log in at a member that has no quorum.
    fn works_without_quorum(&self) -> bool {
        match self {
            Self::Doctor(_) | Self::Recover(_) | Self::Member(member::Member::List { .. }) => true,
            Self::Endpoint(endpoint) => endpoint.is_status(),
            _ => false,
        }
    }
}

fn main() -> ExitCode {
    warn_about_unknown_variables();
    transfer::report::set_reporter(&support::frontend::Printer);
    match support::scratch::catch_disk_errors(|| parse().and_then(run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                print_note(&format!("Error: {}", failure.message));
            }
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// Warns about `ETCDCTL_*` variables that match no flag, so that a mistyped setting is not silently ignored.
fn warn_about_unknown_variables() {
    // These variables are valid although they match no global flag. Older etcdctl versions need `ETCDCTL_API`, and
    // `watch` reads the other two.
    let exempt = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    let set = std::env::vars_os().map(|(name, _)| name);
    let is_candidate = |name: &OsString| {
        name.to_str()
            .is_some_and(|name| name.starts_with("ETCDCTL_") && !exempt.contains(&name))
    };
    let mut set = set.filter(is_candidate).peekable();
    if set.peek().is_none() {
        return;
    }
    let command = Arguments::command();
    let of_commands = command.get_subcommands().flat_map(clap::Command::get_arguments);
    let known: Vec<_> = command
        .get_arguments()
        .chain(of_commands)
        .filter_map(clap::Arg::get_env)
        .collect();
    for name in set.filter(|name| !known.contains(&name.as_os_str())) {
        print_note(&format!(
            "Warning: ignoring {}: it matches no dipperctl flag",
            name.display()
        ));
    }
}

/// Parses the command line. A usage error exits with code 1, as in etcdctl, instead of clap's default of 2.
fn parse() -> Result<Arguments, Failure> {
    let program = help::add_to(Arguments::command(), std::env::args_os());
    let matches = syntax::parse(program, std::env::args_os());
    let arguments = matches.and_then(|matches| Arguments::from_arg_matches(&matches));
    arguments.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => error.exit(),
        _ => Failure::new(
            Exit::Error,
            help::usage_error(&error, &Arguments::command(), std::env::args_os()),
        ),
    })
}

fn run(Arguments { global, command }: Arguments) -> Result<(), Failure> {
    if let (Some(formats), Ok(output)) = (command.lenient_formats(), global.output())
        && !formats.contains(&output.format)
    {
        let format = output.format.name();
        program::print_remark(&format!(
            "Warning: this command has no {format} output, and prints text"
        ));
    }
    let global = if command.needs_cluster() {
        global.with_resolved_endpoints()?
    } else {
        global
    };
    let global = if command.works_without_quorum() {
        global.without_quorum()
    } else {
        global
    };
    // `recover` describes each member itself.
    let expects_service = command.needs_cluster() && !matches!(command, Command::Recover(_));
    dispatch(command, &global).map_err(|failure| match failure.cause {
        failure::Cause::Unknown if !expects_service => failure,
        _ => obstacles::explain(failure, &global),
    })
}

fn dispatch(command: Command, global: &Global) -> Result<(), Failure> {
    let command = match command {
        Command::Audit(audit) => return audit.run(),
        Command::Bench(bench) => return bench.run(global),
        Command::Completion(completion) => return completion.run(Arguments::command()),
        Command::Man(man) => return man.run(Arguments::command()),
        Command::Migrate(migrate) => return migrate.run(),
        Command::Options => return global::show(&Arguments::command()),
        Command::Snapshot(snapshot) if !snapshot.needs_cluster() => return snapshot.run_offline(global),
        Command::Version => {
            let (name, version) = match program::etcd_name() {
                Some(name) => (name, proto::ETCD_VERSION),
                None => ("dipperctl", env!("CARGO_PKG_VERSION")),
            };
            return print_line(&format!("{name} version: {version}\nAPI version: {API_VERSION}"));
        }
        other => other,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match command {
            Command::Put(put) => put.run(global).await,
            Command::Get(get) => get.run(global).await,
            Command::Del(del) => del.run(global).await,
            Command::Txn(txn) => txn.run(global).await,
            Command::Watch(watch) => watch.run(global).await,
            Command::History(history) => history.run(global).await,
            Command::Undo(undo) => undo.run(global).await,
            Command::Compaction(compaction) => compaction.run(global).await,
            Command::Lease(lease) => lease.run(global).await,
            Command::Lock(lock) => lock.run(global).await,
            Command::Elect(elect) => elect.run(global).await,
            Command::Member(member) => member.run(global).await,
            Command::Zone(zone) => zone.run(global).await,
            Command::Auth(auth) => auth.run(global).await,
            Command::User(user) => user.run(global).await,
            Command::Role(role) => role.run(global).await,
            Command::Endpoint(endpoint) => endpoint.run(global).await,
            Command::Alarm(alarm) => alarm.run(global).await,
            Command::Defrag(defrag) => defrag.run(global).await,
            Command::Hashkv(hash) => hash.run(global),
            Command::Downgrade(downgrade) => downgrade.run(global).await,
            Command::MoveLeader(move_leader) => move_leader.run(global).await,
            Command::Snapshot(snapshot) => snapshot.run(global).await,
            Command::Restore(restore) => Box::pin(restore.run(global)).await,
            Command::MakeMirror(mirror) => mirror.run(global).await,
            Command::Follow(follow) => follow.run(global).await,
            Command::Move(moving) => moving.run(global).await,
            Command::Check(check) => check.run(global).await,
            Command::Doctor(doctor) => doctor.run(global).await,
            Command::Guard(guard) => guard.run(global).await,
            Command::Recover(recover) => recover.run(global).await,
            Command::Top(top) => top.run(global).await,
            Command::Audit(_)
            | Command::Bench(_)
            | Command::Completion(_)
            | Command::Man(_)
            | Command::Migrate(_)
            | Command::Options
            | Command::Version => {
                unreachable!("commands that need no runtime returned above")
            }
        }
    })
}
