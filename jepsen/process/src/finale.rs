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

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use dipper_client::{Client, Error, ServerError};
use tokio::time::{Instant, sleep};

use super::{
    client::pinned,
    command::{Result, failed},
    load::{Plan, Records, Requester},
};
use checkers::{
    describe,
    history::{Final, Outcome, Put, Range, Record, Reply, Request, WatchStep},
};

const TIME_MAX: Duration = Duration::from_secs(15);

pub struct Finale<'a> {
    pub plan: &'a Rc<Plan>,
    pub records: &'a Records,
    pub next_process: &'a Rc<Cell<u32>>,
}

impl Finale<'_> {
    /// Runs the final phase on `members`. `seen` holds the revision that each member's all-keys watch has reached.
    pub async fn play(&self, members: &[usize], seen: &[Rc<Cell<i64>>]) -> Result<()> {
        let revision = self.last_requests(members).await?;
        self.await_watchers(members, seen, revision).await?;
        self.hashes(members, revision).await?;
        // A lease expiry may have created a revision in the meantime, so wait until all watchers reach the newest
        // revision that any watcher has seen.
        let newest = seen.iter().map(|seen| seen.get()).max().unwrap_or_default();
        self.await_watchers(members, seen, newest).await
    }

    /// Sends a put and a linearizable read of all keys through every member. Both must succeed.
    async fn last_requests(&self, members: &[usize]) -> Result<i64> {
        let mut newest = 0;
        for member in members {
            let asker = Requester {
                client: pinned(*member, &self.plan.access, TIME_MAX)?,
                member: *member,
                process: self.next_process.replace(self.next_process.get() + 1),
                next_process: Rc::clone(self.next_process),
                plan: Rc::clone(self.plan),
                records: Rc::clone(self.records),
                tally: Arc::default(),
            };
            for request in [last_put(*member), everything()] {
                let operation = asker.send(request).await;
                let outcome = operation.outcome.clone();
                self.records.borrow_mut().push(Record::Operation(operation));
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
    async fn await_watchers(&self, members: &[usize], seen: &[Rc<Cell<i64>>], revision: i64) -> Result<()> {
        let deadline = Instant::now() + TIME_MAX;
        for member in members {
            while seen[*member].get() < revision && Instant::now() < deadline {
                sleep(Duration::from_millis(10)).await;
            }
            let seen = seen[*member].get();
            if seen < revision && self.has_ended(*member) {
                return failed(format!(
                    "the watch of member {member} has ended at {seen} of {revision}; its last record: {}",
                    self.last_of(*member)
                        .map_or_else(String::new, |last| describe::record(&last))
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the member's all-keys watch is closed. The checkers do not report missing events for a closed
    /// watch.
    fn has_ended(&self, member: usize) -> bool {
        let last = self.last_of(member);
        !matches!(last, Some(Record::Watch(watch)) if !matches!(watch.step, WatchStep::Canceled { .. } | WatchStep::Lost))
    }

    /// Returns the last record of the member's all-keys watch, whose watcher number is the member's index.
    fn last_of(&self, member: usize) -> Option<Record> {
        let records = self.records.borrow();
        let is_its = |record: &&Record| matches!(record, Record::Watch(watch) if watch.watcher == member as u32);
        records.iter().rev().find(is_its).cloned()
    }

    async fn hashes(&self, members: &[usize], revision: i64) -> Result<()> {
        for member in members {
            let client = pinned(*member, &self.plan.access, TIME_MAX)?;
            match hash_of(&client, *member, revision).await {
                Ok(last) => self.records.borrow_mut().push(Record::Final(last)),
                Err(error) => return failed(format!("HashKV of member {member}: {error}")),
            }
        }
        Ok(())
    }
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
    use crate::{client::Access, clock::Clock};
    use checkers::history::{Watch, WatchRequest};
    use std::cell::RefCell;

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
        for (steps, has_ended) in cases {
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
            let plan = Plan {
                clock: Clock::start(),
                access: Access::default(),
                members: 2,
                starts: Vec::new(),
                ids: Vec::new(),
                clients: 0,
                pause: Duration::ZERO,
                call_deadline: Duration::ZERO,
            };
            let finale = Finale {
                plan: &Rc::new(plan),
                records: &Rc::new(RefCell::new(history)),
                next_process: &Rc::default(),
            };
            assert_eq!(finale.has_ended(1), has_ended, "{steps:?}");
        }
    }
}
