//! Logs the steps of the commands that close keys to clients, and reopens the keys if such a command dies.
//!
//! The replicated state has a record of each command. `restore`, `moves` and `lease_grace` say what their records mean.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use proto::node::{Command, command::Op};
use slog::{Logger, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

const POLL_EVERY: Duration = Duration::from_millis(200);

/// The record of a command that closes keys.
pub trait Supervised: PartialEq + Sized {
    /// Returns the current records by their IDs.
    fn all(node: &Node) -> BTreeMap<u64, Self>;

    /// Returns whether the command has nothing left to do.
    fn has_ended(&self) -> bool;

    /// Returns how long the record may stay unchanged before it is abandoned, or `None` if it must not be.
    fn timeout(&self, node: &Node) -> Option<Duration>;

    /// Returns the command that abandons it. That must fail if it is too late by then.
    fn abandonment(&self) -> Op;

    /// Returns a logger that names the command.
    fn logger(&self, node: &Node) -> Logger;

    /// Logs the steps since the record was `before`.
    fn log_steps(&self, node: &Node, before: Option<&Self>);

    /// Logs that the record has stayed unchanged for `timeout`.
    fn log_timeout(&self, node: &Node, timeout: Duration) {
        let logger = self.logger(node);
        warn!(logger, "the command that closed the keys has stopped, reopening them"; "timeout" => ?timeout);
    }

    /// Logs why the record is gone.
    fn log_removal(&self, _node: &Node) {}
}

/// Runs as long as the member.
pub async fn supervise<T: Supervised>(node: Arc<Node>) {
    // A command that ended before this start is not logged again.
    let ended = T::all(&node).into_iter().filter(|(_, record)| record.has_ended());
    let mut seen: BTreeMap<u64, (T, Instant)> = ended.map(|(id, record)| (id, (record, Instant::now()))).collect();
    loop {
        sleep(POLL_EVERY).await;
        let latest = T::all(&node);
        for (_, (record, _)) in seen.extract_if(.., |id, _| !latest.contains_key(id)) {
            record.log_removal(&node);
        }
        for (id, record) in latest {
            let before = seen.remove(&id);
            record.log_steps(&node, before.as_ref().map(|(before, _)| before));
            // The command cannot take a step without a leader, so each leader waits for the whole timeout.
            let unchanged = before.filter(|(before, _)| *before == record && node.published.status.load().is_leader());
            let mut changed_at = unchanged.map_or_else(Instant::now, |(_, changed_at)| changed_at);
            if let Some(timeout) = record.timeout(&node).filter(|timeout| changed_at.elapsed() > *timeout) {
                record.log_timeout(&node, timeout);
                if let Err(error) = node.propose_own(Command::from(record.abandonment())).await {
                    warn!(record.logger(&node), "cannot propose that now, trying again later"; "error" => %error);
                }
                changed_at = Instant::now();
            }
            seen.insert(id, (record, changed_at));
        }
    }
}
