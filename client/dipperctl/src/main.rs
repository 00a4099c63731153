//! `dipperctl`: etcdctl's commands, output and exit codes over the client library, and a load generator.
//!
//! Each command has a file that reads its arguments and makes the call; `output` prints what came back.

mod alarm;
mod archive;
mod auth;
mod bench;
mod check;
mod cluster;
mod completion;
mod discovery;
mod doctor;
mod downgrade;
mod everyone;
mod failure;
mod follow;
mod global;
mod history;
mod insist;
mod interrupts;
mod json;
mod keys;
mod lease;
mod lock;
mod man;
mod member;
mod mirror;
mod moment;
mod offline;
mod output;
mod quote;
mod replace;
mod role;
mod secret;
mod snapshot;
mod switches;
mod table;
mod top;
mod txn;
mod user;
mod watch;

/// The C library's takes a fifth of what a call costs its caller.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, CommandFactory, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ErrorKind},
};

use crate::{
    failure::{Exit, Failure},
    global::Global,
};

/// The version of etcd's command line that this one follows.
const API_VERSION: &str = "3.7";

#[derive(Debug, Parser)]
#[command(
    name = "dipperctl",
    about = "A command line client for Dipper and etcd",
    disable_version_flag = true,
    // Scripts add a flag to what a variable of theirs has already: the last one counts.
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
    /// Puts the given key; the value is read from standard input when it is not given
    Put(keys::Put),
    /// Gets a key or a range of keys
    Get(keys::Get),
    /// Removes a key or a range of keys
    Del(keys::Del),
    /// Runs a transaction read from standard input
    Txn(txn::Txn),
    /// Prints events of a key or range as they happen
    Watch(watch::Watch),
    /// Shows who changed a key, when, and what differs
    History(history::History),
    /// Forgets the history below a revision
    #[command(alias = "compact")]
    Compaction(keys::Compaction),
    /// Grants, revokes, lists and renews leases
    #[command(subcommand)]
    Lease(lease::Lease),
    /// Takes a lock, and holds it until it is interrupted or a command has ended
    Lock(lock::Lock),
    /// Stands in an election, or shows who leads
    Elect(lock::Elect),
    /// Lists, adds, removes and replaces members
    #[command(subcommand)]
    Member(member::Member),
    /// Enables or disables authentication
    #[command(subcommand)]
    Auth(auth::Auth),
    /// Adds, changes, lists and removes users
    #[command(subcommand)]
    User(user::User),
    /// Adds, changes, lists and removes roles
    #[command(subcommand)]
    Role(role::Role),
    /// Asks each endpoint for its health, status or hash
    Endpoint(cluster::Endpoint),
    /// Lists alarms, or ends them
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    /// Lets each endpoint give back the space of deleted keys; Dipper does so by itself
    Defrag(Defrag),
    /// Says whether another version can go on with the directory of a member
    Migrate(offline::Migrate),
    /// Tells the hash of all changes in a snapshot
    Hashkv(offline::HashKv),
    /// Lets an etcd go back to an earlier version
    #[command(subcommand)]
    Downgrade(downgrade::Downgrade),
    /// Hands leadership to another member
    MoveLeader(cluster::MoveLeader),
    /// Saves a snapshot of a cluster, looks at one, and makes a new cluster of it
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Copies keys to another cluster, and every change as it happens
    MakeMirror(mirror::MakeMirror),
    /// Keeps another cluster equal to this one, revision by revision
    Follow(follow::Follow),
    /// Lets another cluster catch up, closes this one, and opens the other for writes
    Move(follow::Move),
    /// Checks what a cluster bears
    #[command(subcommand)]
    Check(check::Check),
    /// Says what is wrong with a cluster, and what mends it
    Doctor(doctor::Doctor),
    /// Shows who asks a cluster for what, as it happens
    Top(top::Top),
    /// Measures a cluster under load
    Bench(bench::Bench),
    /// Prints a script that completes commands and flags in a shell
    Completion(completion::Completion),
    /// Writes a manual page for each command into a directory
    #[command(hide = true)]
    Man(man::Man),
    /// Shows the flags that every command takes
    Options,
    /// Prints the version
    Version,
}

#[derive(Debug, Args)]
struct Defrag {
    #[command(flatten)]
    asked: cluster::Asked,
    /// Accepted for etcdutl's sake: the directory of a member that does not run needs nothing
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

impl Command {
    fn needs_cluster(&self) -> bool {
        match self {
            Self::Completion(_) | Self::Hashkv(_) | Self::Man(_) | Self::Migrate(_) | Self::Options | Self::Version => {
                false
            }
            Self::Snapshot(snapshot) => snapshot.needs_cluster(),
            Self::Defrag(defrag) => defrag.data_dir.is_none(),
            _ => true,
        }
    }
}

fn main() -> ExitCode {
    warn_of_variables();
    match parse().and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                eprintln!("Error: {}", failure.message);
            }
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// A variable that looks like a flag and is none changes nothing: whoever set it meant something, and has to know.
fn warn_of_variables() {
    // The version of the API, which older versions of etcdctl need to be told; and etcdctl's own way to name keys.
    let others = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    let set = std::env::vars_os().map(|(name, _)| name);
    let ours = |name: &OsString| {
        name.to_str()
            .is_some_and(|name| name.starts_with("ETCDCTL_") && !others.contains(&name))
    };
    let mut set = set.filter(ours).peekable();
    if set.peek().is_none() {
        return;
    }
    let command = Arguments::command();
    let known: Vec<_> = command.get_arguments().filter_map(clap::Arg::get_env).collect();
    for name in set.filter(|name| !known.contains(&name.as_os_str())) {
        eprintln!(
            "Warning: {} belongs to no flag of dipperctl, and changes nothing",
            name.display()
        );
    }
}

/// clap's own exit code is 2; etcdctl's for a flag or command it does not know is 1.
fn parse() -> Result<Arguments, Failure> {
    let read = switches::read(Arguments::command(), std::env::args_os());
    let read = read.and_then(|matches| Arguments::from_arg_matches(&matches));
    read.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => error.exit(),
        kind => Failure::new(Exit::Error, complaint(&error, kind)),
    })
}

/// The two that scripts meet are worded as etcdctl words them.
fn complaint(error: &clap::Error, kind: ErrorKind) -> String {
    let unknown = |context| error.get(context).map(ToString::to_string);
    match kind {
        ErrorKind::UnknownArgument => unknown(ContextKind::InvalidArg).map(|flag| format!("unknown flag: {flag}")),
        ErrorKind::InvalidSubcommand => unknown(ContextKind::InvalidSubcommand)
            .map(|name| format!("unknown command {name:?} for \"dipperctl\"\nRun 'dipperctl --help' for usage.")),
        _ => None,
    }
    .unwrap_or_else(|| {
        error
            .render()
            .to_string()
            .trim_start_matches("error: ")
            .trim_end()
            .to_owned()
    })
}

fn run(Arguments { global, command }: Arguments) -> Result<(), Failure> {
    let global = if command.needs_cluster() {
        global.discovered()?
    } else {
        global
    };
    let command = match command {
        Command::Bench(bench) => return bench.run(&global),
        Command::Completion(completion) => return completion.run(Arguments::command()),
        Command::Man(man) => return man.run(Arguments::command()),
        Command::Migrate(migrate) => return migrate.run(),
        Command::Options => return global::show(&Arguments::command()),
        Command::Snapshot(snapshot) if !snapshot.needs_cluster() => return snapshot.run_alone(&global),
        Command::Version => {
            println!(
                "dipperctl version: {}\nAPI version: {API_VERSION}",
                env!("CARGO_PKG_VERSION")
            );
            return Ok(());
        }
        other => other,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match command {
            Command::Put(put) => put.run(&global).await,
            Command::Get(get) => get.run(&global).await,
            Command::Del(del) => del.run(&global).await,
            Command::Txn(txn) => txn.run(&global).await,
            Command::Watch(watch) => watch.run(&global).await,
            Command::History(history) => history.run(&global).await,
            Command::Compaction(compaction) => compaction.run(&global).await,
            Command::Lease(lease) => lease.run(&global).await,
            Command::Lock(lock) => lock.run(&global).await,
            Command::Elect(elect) => elect.run(&global).await,
            Command::Member(member) => member.run(&global).await,
            Command::Auth(auth) => auth.run(&global).await,
            Command::User(user) => user.run(&global).await,
            Command::Role(role) => role.run(&global).await,
            Command::Endpoint(endpoint) => endpoint.run(&global).await,
            Command::Alarm(alarm) => alarm.run(&global).await,
            Command::Defrag(defrag) => match defrag.data_dir {
                Some(data_dir) => offline::defragment(&data_dir),
                None => alarm::defragment(&defrag.asked, &global).await,
            },
            Command::Hashkv(hash) => hash.run(&global),
            Command::Downgrade(downgrade) => downgrade.run(&global).await,
            Command::MoveLeader(move_leader) => move_leader.run(&global).await,
            Command::Snapshot(snapshot) => snapshot.run(&global).await,
            Command::MakeMirror(mirror) => mirror.run(&global).await,
            Command::Follow(follow) => follow.run(&global).await,
            Command::Move(moving) => moving.run(&global).await,
            Command::Check(check) => check.run(&global).await,
            Command::Doctor(doctor) => doctor.run(&global).await,
            Command::Top(top) => top.run(&global).await,
            Command::Bench(_)
            | Command::Completion(_)
            | Command::Man(_)
            | Command::Migrate(_)
            | Command::Options
            | Command::Version => {
                unreachable!("they need no runtime and have returned above")
            }
        }
    })
}
