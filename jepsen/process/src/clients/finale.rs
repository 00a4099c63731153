//! The final phase of a run, after the last fault: collects each member's state and lets the watchers catch up.
//!
//! ```text
//!   a put and a read of all keys on every member   must succeed, or the run fails without a verdict
//!   15 s for the all-keys watches to catch up      a watch that still lags is checked as it is
//!   HashKV on every member                         at the last revision, or the member's own if it lags
//! ```
//! A watch that stays open but delivers no events does not abort the run. The checkers report such a watch as
//! `missed event at the end` or `members and watches differ`. A watch that the server has closed cannot be checked, and
//! fails the run.

use std::time::Duration;

use dipper_client::{Client, Error, ServerError};
use requests::{Connection, Recorder};
use tokio::time::{Instant, timeout_at};

use super::{client::pinned, plan::Plan};
use crate::os::command::{Result, failed};
use checkers::{
    describe,
    history::{Final, Outcome, Put, Range, Record, Reply, Request, WatchStep},
};

const TIME_MAX: Duration = Duration::from_secs(15);

pub struct Finale<'a> {
    pub plan: &'a Plan,
    pub recorder: &'a Recorder,
    /// The connection of each member's all-keys watch.
    pub watched: &'a [Connection],
}

impl Finale<'_> {
    /// Runs the final phase on `members`.
    pub async fn play(&self, members: &[usize]) -> Result<()> {
        let revision = self.last_requests(members).await?;
        self.await_watchers(members, revision).await?;
        self.hashes(members, revision).await?;
        // A lease expiry may have created a revision in the meantime, so wait until all watchers reach the newest
        // revision that any watcher has seen.
        let delivered = self.watched.iter().map(|connection| *connection.delivered.borrow());
        let newest = delivered.max().unwrap_or_default();
        self.await_watchers(members, newest).await
    }

    /// Sends a put and a linearizable read of all keys through every member. Both must succeed.
    async fn last_requests(&self, members: &[usize]) -> Result<i64> {
        let mut newest = 0;
        for member in members {
            let client = pinned(*member, &self.plan.access, TIME_MAX)?;
            let connection = self.plan.connection(*member, client);
            let process = self.recorder.new_process();
            for request in [last_put(*member), everything()] {
                let (outcome, _) = self.recorder.send(&connection, process, &request).await;
                newest = newest.max(match outcome {
                    Outcome::Ok(Reply::Put { revision, .. }) => revision,
                    Outcome::Ok(Reply::Range(range)) => range.revision,
                    other => return failed(format!("the last requests at member {member} ended with {other:?}")),
                });
            }
        }
        Ok(newest)
    }

    /// Waits for the watchers of `members` to reach `revision`. Gives up only at a common deadline, so that every
    /// watcher has had the full time to catch up, as `Expectations::drained` requires.
    async fn await_watchers(&self, members: &[usize], revision: i64) -> Result<()> {
        let deadline = Instant::now() + TIME_MAX;
        for member in members {
            let connection = &self.watched[*member];
            if timeout_at(deadline, connection.delivers(revision)).await.is_ok() {
                continue;
            }
            let history = self.recorder.history();
            if has_ended(&history, *member) {
                return failed(format!(
                    "the watch of member {member} has ended at {} of {revision}; its last record: {}",
                    *connection.delivered.borrow(),
                    last_of(&history, *member).map_or_else(String::new, describe::record)
                ));
            }
        }
        Ok(())
    }

    async fn hashes(&self, members: &[usize], revision: i64) -> Result<()> {
        for member in members {
            let client = pinned(*member, &self.plan.access, TIME_MAX)?;
            match hash_of(&client, *member, revision).await {
                Ok(last) => self.recorder.push(Record::Final(last), None),
                Err(error) => return failed(format!("HashKV of member {member}: {error}")),
            }
        }
        Ok(())
    }
}

/// Returns whether the member's all-keys watch is closed. The checkers do not report missing events for a closed watch.
fn has_ended(history: &[Record], member: usize) -> bool {
    let last = last_of(history, member);
    !matches!(last, Some(Record::Watch(watch)) if !matches!(watch.step, WatchStep::Canceled { .. } | WatchStep::Lost))
}

/// Returns the last record of the member's all-keys watch, whose watcher number is the member's index.
fn last_of(history: &[Record], member: usize) -> Option<&Record> {
    let is_its = |record: &&Record| matches!(record, Record::Watch(watch) if watch.watcher == member as u32);
    history.iter().rev().find(is_its)
}

/// Returns the member's hash at `revision`. If the member has not reached `revision`, returns the hash at its current
/// revision.
async fn hash_of(client: &Client, member: usize, revision: i64) -> std::result::Result<Final, Error> {
    let (answer, revision) = match client.hash_kv(revision).await {
        Err(error) if error.row() == Some(&ServerError::FutureRev) => {
            let answer = client.hash_kv(0).await?;
            let own = answer.header.as_ref().map_or(0, |header| header.revision);
            (answer, own)
        }
        answer => (answer?, revision),
    };
    Ok(Final {
        member: member as u32,
        revision,
        compact_revision: answer.compact_revision,
        hash: answer.hash,
    })
}

fn last_put(member: usize) -> Request {
    Request::Put(Put {
        key: format!("last/{member}"),
        value: "last".to_owned(),
        ..Put::default()
    })
}

fn everything() -> Request {
    Request::Range(Range {
        key: "\0".to_owned(),
        range_end: "\0".to_owned(),
        ..Range::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkers::history::{Watch, WatchRequest};

    #[test]
    fn watch_that_is_still_open_is_not_treated_as_ended_even_without_events() {
        let canceled = WatchStep::Canceled {
            revision: 9,
            compact_revision: 7,
            reason: String::new(),
        };
        let cases = [
            (vec![], true),
            (vec![WatchStep::Asked(WatchRequest::default())], false),
            (vec![WatchStep::Created { revision: 1 }], false),
            (
                vec![WatchStep::Created { revision: 1 }, WatchStep::Progress { revision: 5 }],
                false,
            ),
            (vec![WatchStep::Progress { revision: 5 }, WatchStep::Lost], true),
            (vec![WatchStep::Progress { revision: 5 }, canceled], true),
        ];
        for (steps, expected) in cases {
            let of = |member: u32, step: &WatchStep| {
                Record::Watch(Watch {
                    watcher: member,
                    member,
                    incarnation: 1,
                    at: 1,
                    step: step.clone(),
                })
            };
            let mut history: Vec<Record> = steps.iter().map(|step| of(1, step)).collect();
            // A record of another member's watch must not affect the result.
            history.push(of(0, &WatchStep::Progress { revision: 5 }));
            assert_eq!(has_ended(&history, 1), expected, "{steps:?}");
        }
    }
}
