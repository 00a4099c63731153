//! `watch`: prints events until interrupted, optionally running a command for each event.
//!
//! In interactive mode, each input line of the form `watch [options] <key> [range_end]` starts another watch. The line
//! `progress` requests a progress notification on every watch.

use std::{
    convert::Infallible,
    ffi::OsString,
    future::pending,
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    time::Duration,
};

use clap::{Args, CommandFactory, FromArgMatches, Parser};
use dipper_client::{Batch, Client, Error, Watcher};
use tokio::{
    io::{AsyncBufReadExt, BufReader, stdin},
    process::Command,
    sync::watch,
    task::JoinSet,
};

use crate::{
    args::{global::Global, key_range::KeyRange, parse::words, program::print_remark, syntax},
    failure::{Exit, Failure, explain},
    output::{Format, Output, go_format::quoted, print_line, print_note, type_name},
    support::{moved, obstacles},
};

/// Interval between the checks whether a move has closed the cluster.
const MOVE_CHECK_EVERY: Duration = Duration::from_secs(5);

/// Maximum number of watches per interactive session, as a guard against runaway scripts.
const WATCHES_MAX: usize = 1000;

#[derive(Debug, Args)]
pub struct Watch {
    #[command(flatten)]
    options: Options,
    /// Interactive mode
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Args)]
struct Options {
    /// Key and optional range end (exclusive)
    #[arg(env = "ETCDCTL_WATCH_KEY")]
    args: Vec<OsString>,
    /// A command to run for each event
    #[arg(last = true)]
    exec: Vec<OsString>,
    /// Watch all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Revision to start watching
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Print the previous key-value pair with each event
    #[arg(long)]
    prev_kv: bool,
    /// Get periodic watch progress notification from server
    #[arg(long)]
    progress_notify: bool,
}

/// A line of an interactive session.
#[derive(Debug, Parser)]
#[command(disable_help_flag = true)]
struct Line {
    #[command(flatten)]
    options: Options,
}

impl Watch {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        let client = global.client()?;
        if self.interactive {
            if self.options != Options::default() && std::env::var_os("ETCDCTL_WATCH_KEY").is_none() {
                print_remark("Warning: with --interactive, the key, flags and command belong on each `watch` line");
            }
            return interactive(&client, output).await;
        }
        let (watcher, range) = self.options.open(&client).await?;
        // Progress is only requested in interactive mode, so the sender is dropped immediately.
        let (_, progress) = watch::channel(());
        let ended = tokio::select! {
            ended = follow(watcher, output, &self.options.exec, progress) => ended,
            never = warn_of_silence(&client) => match never {},
        };
        // A move of some of the keys ends the watch as compacted.
        moved::print_left_out(&client, &[range]).await;
        ended
    }
}

impl Options {
    async fn open(&self, client: &Client) -> Result<(Watcher, proto::KeyRange), Failure> {
        let end = std::env::var_os("ETCDCTL_WATCH_RANGE_END").filter(|_| self.args.len() == 1 && !self.prefix);
        let mut args: Vec<_> = self.args.iter().cloned().chain(end).collect();
        if args.len() > 2 {
            // This is what etcdctl watches.
            args.truncate(1);
            print_remark(
                "Warning: watching only the first argument. Give a key and a range end at most, and -- before a command",
            );
        }
        let (key, range_end) = KeyRange {
            args,
            prefix: self.prefix,
            from_key: false,
        }
        .into_bounds("bad number of arguments")?;
        let range = proto::KeyRange::new(key.clone(), range_end.clone());
        let mut watch = client.watch(key).range_end(range_end).start_revision(self.rev);
        if self.prev_kv {
            watch = watch.prev_kv();
        }
        if self.progress_notify {
            watch = watch.progress_notify();
        }
        let watcher = watch.open().await.map_err(|error| canceled(&explain(&error)))?;
        let current = watcher.last_header().revision;
        if self.rev > current + 1 {
            print_remark(&format!(
                "Warning: the cluster is at revision {current}, so no change is shown before it reaches --rev {}",
                self.rev
            ));
        }
        moved::print_left_out(client, std::slice::from_ref(&range)).await;
        Ok((watcher, range))
    }
}

/// Warns of the states in which a watch would look like a quiet one.
async fn warn_of_silence(client: &Client) -> Infallible {
    // A client with more endpoints moves away from one that lags.
    if client.endpoints().count() == 1
        && let Some(line) = obstacles::find_at_member(client).await
    {
        print_remark(&format!("Warning: changes arrive late, or only after retrying. {line}"));
    }
    while !obstacles::is_moved(client).await {
        tokio::time::sleep(MOVE_CHECK_EVERY).await;
    }
    print_remark(&format!("Warning: no more changes arrive here. {}", obstacles::MOVED));
    pending().await
}

/// Reports a watch canceled by the server, in etcdctl's wording.
fn canceled(reason: &str) -> Failure {
    print_note(&format!("watch was canceled ({reason})"));
    Failure::new(Exit::Interrupted, "watch is canceled by the server")
}

/// Prints events until the watch fails, and returns that error.
async fn follow(
    mut watcher: Watcher,
    output: Output,
    exec: &[OsString],
    mut progress: watch::Receiver<()>,
) -> Result<(), Failure> {
    let mut progress_open = true;
    loop {
        let batch = tokio::select! {
            batch = watcher.next() => batch,
            changed = progress.changed(), if progress_open => {
                progress_open = changed.is_ok();
                if progress_open {
                    watcher.request_progress();
                }
                continue;
            }
        };
        match batch {
            Some(Ok(batch)) => show(&batch, output, exec).await?,
            Some(Err(error)) => {
                if let Error::Compacted { compact_revision } = error {
                    output.compacted(&watcher.last_header(), compact_revision)?;
                }
                return Err(canceled(&explain(&error)));
            }
            None => return Err(Failure::new(Exit::Interrupted, "watch is canceled by the server")),
        }
    }
}

async fn show(batch: &Batch, output: Output, exec: &[OsString]) -> Result<(), Failure> {
    if batch.events.is_empty() {
        print_line(&format!("progress notify: {}", batch.header.revision))?;
    }
    if !batch.events.is_empty() || [Format::Json, Format::Fields].contains(&output.format) {
        output.batch(batch)?;
    }
    let Some((program, arguments)) = exec.split_first() else {
        return Ok(());
    };
    for event in &batch.events {
        let kv = event.kv.clone().unwrap_or_default();
        let status = Command::new(program)
            .args(arguments)
            .env("ETCD_WATCH_REVISION", batch.header.revision.to_string())
            .env("ETCD_WATCH_EVENT_TYPE", quoted(type_name(event).as_bytes()))
            .env("ETCD_WATCH_KEY", quoted(&kv.key))
            .env("ETCD_WATCH_VALUE", quoted(&kv.value))
            .status()
            .await;
        let failed = match status {
            Ok(status) => match status.code() {
                Some(0) => None,
                Some(code) => Some(format!("exit status {code}")),
                None => Some(format!("killed by signal {}", status.signal().unwrap_or_default())),
            },
            Err(error) => Some(error.to_string()),
        };
        if let Some(why) = failed {
            let program = String::from_utf8_lossy(program.as_bytes()).into_owned();
            return Err(Failure::new(Exit::Error, format!("command {program:?} error ({why})")));
        }
    }
    Ok(())
}

/// Reads commands until the end of input, then keeps the watches running until one fails.
async fn interactive(client: &Client, output: Output) -> Result<(), Failure> {
    let mut lines = BufReader::new(stdin()).lines();
    let mut watches = JoinSet::new();
    let (progress, _) = watch::channel(());
    while let Some(line) = lines.next_line().await? {
        let words = words(&line).unwrap_or_default();
        match words.split_first() {
            Some((first, _)) if first == "progress" => {
                progress.send_replace(());
            }
            Some((first, _)) if first == "watch" && watches.len() >= WATCHES_MAX => {
                print_note(&format!(
                    "Invalid command {line} (a session has at most {WATCHES_MAX} watches)"
                ));
            }
            Some((first, _)) if first == "watch" => {
                let matches = syntax::parse(Line::command(), words.iter().cloned());
                match matches.and_then(|matches| Line::from_arg_matches(&matches)) {
                    Ok(Line { options }) => {
                        let (watcher, _) = options.open(client).await?;
                        let progress = progress.subscribe();
                        watches.spawn(async move { follow(watcher, output, &options.exec, progress).await });
                    }
                    Err(error) => print_note(&format!("Invalid command {line} ({error})")),
                }
            }
            _ => print_note(&format!("Invalid command {line} (only support watch and progress)")),
        }
    }
    match watches.join_next().await {
        Some(Ok(result)) => result,
        Some(Err(error)) => Err(Failure::new(Exit::Error, error.to_string())),
        None => Ok(()),
    }
}
