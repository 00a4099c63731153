//! A restore or a forced recovery may lose the writes before it, so it begins a new epoch for the checkers.
//!
//! The history up to that moment is checked on its own. The history of the whole run is checked too, without the
//! operations that saw an abandoned branch. Writes that began in the last epoch must all be on the final branch.

use replica::Time;

use crate::{
    auto::MACHINES,
    clients::{PendingOp, RequestKind},
    digests::command_hash,
    disk::CrashKind,
    entries::Position,
    world::World,
};
use checkers::history::{NEVER, Operation, Outcome, Record};

/// The checkers' record of the restores and forced recoveries of a run.
#[derive(Default)]
pub struct Epoch {
    /// The time of the last one.
    pub began: Time,
    /// Whether the cluster may continue from an earlier entry. That ends when it has converged.
    pub may_fork: bool,
    /// Whether two quorums may lack a common member, so that two clusters can serve. That needs an old member table, or a
    /// recovery while members were unreachable.
    pub may_split: bool,
    /// The history at the end of each earlier epoch.
    pub earlier: Vec<Vec<Record>>,
    seen: Vec<Seen>,
    /// The time of the last snapshot of all volumes.
    pub copied_at: Time,
}

/// The entries that a record of the history depends on.
struct Seen {
    record: usize,
    position: Position,
    /// The hash of a write's command.
    command: Option<u64>,
    /// The branch that served a read while two clusters may have been serving. It can be stale without any entry of its
    /// own, because the other cluster has more.
    side: Option<usize>,
}

impl World {
    pub fn begin_epoch(&mut self) {
        if !self.epoch.may_split {
            self.judge.check_log();
        }
        self.close_watchers();
        let mut history = self.history_of_main_branch();
        if let Some(Record::Expectations(expectations)) = history.first_mut() {
            expectations.drained = false;
        }
        history.extend(self.clients.open.values().map(|open| {
            Record::Operation(Operation {
                process: open.process,
                member: open.at as u32,
                incarnation: self.nodes[open.at].incarnation,
                invoked: open.invoked.as_nanos() as u64,
                returned: NEVER,
                request: open.request.clone(),
                outcome: Outcome::Unknown("the epoch has ended".to_owned()),
            })
        }));
        self.epoch.earlier.push(history);
        (self.epoch.began, self.epoch.may_fork) = (self.now, true);
        self.judge.forget_promises();
        self.clients.forget_what_was_read();
        // No connection survives, so no member acts on a report from before.
        for machine in &mut self.auto().machines {
            machine.round = None;
        }
    }

    /// Makes the branch of the converged cluster the only one.
    pub fn settle_epoch(&mut self) {
        if !std::mem::take(&mut self.epoch.may_fork) {
            return;
        }
        for machine in self.auto().size..MACHINES {
            self.auto().machines[machine].is_on = false;
            self.go_down(self.node_at(machine), CrashKind::Killed);
        }
        self.judge.main = self.branch_number(self.node_at(0));
        if self.epoch.may_split {
            // The cluster that has given way keeps its writes for an operator, which `check_disposal` verifies.
            self.judge.forget_promises();
        }
        if self.judge.branches.len() == 1 {
            self.epoch.earlier.clear();
        }
        self.judge.history = self.history_of_main_branch();
        self.epoch.seen.clear();
    }

    /// Notes that the next record of the history depends on the entries up to `position`.
    pub fn note_seen(&mut self, position: Position, open: Option<&PendingOp>) {
        if self.swarm.restores > 0 || self.swarm.may_lose_quorum {
            let command = match open.map(|open| &open.asked) {
                Some(RequestKind::Write(command)) => Some(command_hash(command)),
                _ => None,
            };
            let is_split = self.epoch.may_split && self.epoch.may_fork && self.judge.branches.len() > 1;
            let read = open.filter(|_| is_split && command.is_none());
            let side = read.map(|open| self.branch_number(open.at));
            self.epoch.seen.push(Seen {
                record: self.judge.history.len(),
                position,
                command,
                side,
            });
        }
    }

    /// Returns the history without the records that depend on other branches.
    fn history_of_main_branch(&self) -> Vec<Record> {
        let (main, has_forked) = (self.judge.main(), self.judge.branches.len() > 1);
        let mut seen = self.epoch.seen.iter().peekable();
        let records = self.judge.history.iter().enumerate().filter_map(|(number, record)| {
            let abandoned = seen.next_if(|seen| seen.record == number).filter(|seen| {
                !main.entries.holds(seen.position) || seen.side.is_some_and(|side| side != self.judge.main)
            });
            match (record, abandoned) {
                // The clients' watches have all ended with the first epoch.
                (Record::Watch(watch), _) if watch.watcher != 0 && has_forked => None,
                (_, None) => Some(record.clone()),
                // A copy may have had the write in an entry that the abandoned branch overwrote.
                (Record::Operation(operation), Some(seen)) if main.commands.contains_key(&seen.command?) => {
                    Some(Record::Operation(Operation {
                        returned: NEVER,
                        outcome: Outcome::Unknown("its branch was abandoned".to_owned()),
                        ..operation.clone()
                    }))
                }
                _ => None,
            }
        });
        records.collect()
    }
}
