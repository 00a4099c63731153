//! `lock` and `elect`: acquire a lock or leadership, and hold it until interrupted or until a command exits.

mod command;

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use clap::Args;
use dipper_client::{Client, Error, Place};

use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{Format, Output},
    support::interrupts::Interrupts,
};

/// Default lease TTL in seconds. If the holder crashes, other clients wait up to this long for the lock.
const LOCK_TTL: i64 = 10;
const ELECT_TTL: i64 = 60;

#[derive(Debug, Args)]
pub struct Lock {
    /// Lock name and, after `--`, a command to run while it is held
    args: Vec<OsString>,
    /// Session TTL in seconds: how long the lock stays held if this process dies
    #[arg(long, default_value_t = LOCK_TTL, allow_negative_numbers = true)]
    ttl: i64,
}

#[derive(Debug, Args)]
pub struct Elect {
    /// Election name and, to campaign, a proposal
    args: Vec<OsString>,
    /// Print each new leader instead of campaigning
    #[arg(short, long)]
    listen: bool,
}

impl Lock {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?;
        // With a command, the lock's key is not printed.
        if self.args.len() == 1 {
            output.require(Format::EXCEPT_TABLE)?;
        }
        let mut args = self.args.into_iter();
        let name = args
            .next()
            .ok_or_else(|| Failure::arguments("lock takes a lock name argument and an optional command to execute"))?;
        let mut interrupts = Interrupts::new()?;
        let client = global.client()?;
        let handle = client.queue(name.into_vec(), "", self.ttl).await?;
        let handle = wait(handle, &mut interrupts).await?;
        match args.next() {
            Some(program) => command::run(handle, &program, args).await,
            None => hold(&client, handle, output, &mut interrupts, "session expired").await,
        }
    }
}

impl Elect {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        let mut interrupts = Interrupts::new()?;
        let mut args = self.args.into_iter();
        match (args.next(), args.next(), args.next()) {
            (Some(name), None, None) if self.listen => {
                let mut leaders = global.client()?.leaders(name.into_vec());
                loop {
                    tokio::select! {
                        response = leaders.changed_response() => {
                            let response = response?;
                            // etcdctl prints nothing while there is no leader.
                            if !response.kvs.is_empty() {
                                output.range(&response)?;
                            }
                        }
                        () = interrupts.next() => return Ok(()),
                    }
                }
            }
            (Some(_), None, None) => Err(Failure::arguments("no proposal argument but -l not set")),
            (Some(_), Some(_), None) if self.listen => Err(Failure::arguments("proposal given but -l is set")),
            (Some(name), Some(proposal), None) => {
                let client = global.client()?;
                let handle = client.queue(name.into_vec(), proposal.into_vec(), ELECT_TTL).await?;
                let handle = wait(handle, &mut interrupts).await?;
                hold(&client, handle, output, &mut interrupts, "elect: session expired").await
            }
            _ => Err(Failure::arguments(
                "elect takes one election name argument and an optional proposal argument",
            )),
        }
    }
}

/// Waits until `handle` is first in its queue. On an interrupt, leaves the queue immediately, so that other waiters
/// need not wait for the lease to expire.
async fn wait(mut handle: Place, interrupts: &mut Interrupts) -> Result<Place, Failure> {
    let waited = tokio::select! {
        waited = handle.wait() => Some(waited),
        () = interrupts.next() => None,
    };
    match waited {
        Some(Ok(())) => Ok(handle),
        Some(Err(error)) => Err(error.into()),
        None => {
            handle.leave().await?;
            Err(Failure::new(Exit::Error, "context canceled"))
        }
    }
}

/// Prints the lock or election key, holds it until the user interrupts, and then releases it. Fails with the message
/// `expired` if the lease is lost first.
async fn hold(
    client: &Client,
    mut handle: Place,
    output: Output,
    interrupts: &mut Interrupts,
    expired: &str,
) -> Result<(), Failure> {
    output.range(&client.get(handle.key().clone()).await?)?;
    let lost: Option<Error> = tokio::select! {
        error = handle.lost() => Some(error),
        () = interrupts.next() => None,
    };
    match lost {
        Some(_) => Err(Failure::new(Exit::Error, expired)),
        None => Ok(handle.leave().await?),
    }
}
