//! Builds the journal row of a log entry from its commands and their results. See `history::journal` for the rows.

use bytes::Bytes;
use prost::Message;
use proto::{
    Error,
    node::{
        Author, ChangeAuth, ChangedLease, Command, CommandBatch, Journal, change_auth::Change, command::Op,
        restore_step::Step,
    },
};

use crate::{
    format::{layout, record::Revision},
    mutants,
    read::leases::LeaseChange,
    store::apply::response::Response,
};

/// Builds the journal row of the entry being applied.
pub(crate) struct Entry {
    row: Journal,
    /// The store's revision before the next command.
    revision: i64,
    /// Whether the entry replays another cluster's changes. The journal rows of such changes are copied from that
    /// cluster.
    is_replay: bool,
    /// Whether the entry has a step of a committed restore. Its leases belong to the new state, which the archive must
    /// not continue the old one with.
    is_swap: bool,
}

impl Entry {
    /// Starts the journal row for the entry that holds `batch`. `revision` is the store's revision before the entry.
    pub(crate) fn new(batch: &CommandBatch, revision: i64) -> Self {
        Self {
            row: Journal {
                time_ms: batch.time_ms,
                first: revision + 1,
                ..Journal::default()
            },
            revision,
            is_replay: false,
            is_swap: false,
        }
    }

    /// Records the author and any user, role, move or alarm change of an applied command. `revision` is the store's revision
    /// after the command.
    pub(crate) fn add_command(&mut self, command: &Command, result: &Result<Response, Error>, revision: i64) {
        if let (Some(Op::ChangeAuth(change)), Ok(_)) = (&command.op, result) {
            self.row.users.push(without_token_key(change));
        }
        if let Ok(Response::MoveStep { table, .. }) = result
            && table.last_id > 0
        {
            self.row.users.push(ChangeAuth {
                change: Some(Change::Moves(table.clone())),
            });
        }
        if let (Some(Op::Alarm(request)), Ok(Response::Alarm(response))) = (&command.op, result)
            && !response.alarms.is_empty()
            && !mutants::is("alarms-not-archived")
        {
            self.row.alarms.push(*request);
        }
        if matches!(command.op, Some(Op::Follow(_))) && (result.is_ok() || revision != self.revision) {
            (self.row.first, self.revision, self.is_replay) = (revision + 1, revision, true);
            return;
        }
        self.is_swap |= matches!(&command.op, Some(Op::RestoreStep(step)) if matches!(step.step, Some(Step::Swap(_))));
        if revision == self.revision {
            return;
        }
        if matches!(command.op, Some(Op::RaiseRevision(_) | Op::RestoreStep(_))) {
            // No row covers the skipped revisions, so the archive finds a gap and continues with a snapshot.
            self.row.first = revision + 1;
            self.row.authors.clear();
            self.revision = revision;
            return;
        }
        self.row.skips_revisions |= matches!(&command.op, Some(Op::MoveStep(step))
            if step.is_of_arrival() || matches!(step.step, Some(proto::node::move_step::Step::Confirm(_))));
        let is_expiry = matches!(command.op, Some(Op::LeaseExpire(_)));
        let is_same =
            |last: &Author| last.user == command.user && last.client == command.client && last.is_expiry == is_expiry;
        if !self.row.authors.last().is_some_and(is_same) {
            self.row.authors.push(Author {
                behind: u32::try_from(self.revision + 1 - self.row.first).unwrap_or(u32::MAX),
                user: command.user.clone(),
                client: command.client.clone(),
                is_expiry,
            });
        }
        self.revision = revision;
    }

    /// Finishes the journal row and returns its key and value, or `None` if the entry has nothing to record.
    pub(crate) fn end(mut self, index: u64, leases: &[LeaseChange]) -> Option<(Bytes, Bytes)> {
        if !self.is_replay && !self.is_swap {
            self.row.leases = leases.iter().filter_map(changed).collect();
        }
        let Journal {
            authors, leases, users, ..
        } = &self.row;
        let is_empty = authors.is_empty() && leases.is_empty() && users.is_empty() && self.row.alarms.is_empty();
        let at = Revision {
            main: self.revision,
            sub: index as i64,
        };
        (!is_empty).then(|| (layout::journal(at), self.row.encode_to_vec().into()))
    }
}

/// Returns the record of a grant or revocation. Checkpoints are not recorded: a copy of the cluster may lack the last
/// renewals, so it must restart every TTL.
fn changed(change: &LeaseChange) -> Option<ChangedLease> {
    match *change {
        LeaseChange::Granted { id, ttl } => Some(ChangedLease { id, ttl }),
        LeaseChange::Revoked { id } => Some(ChangedLease { id, ttl: 0 }),
        LeaseChange::Started { .. } | LeaseChange::Checkpoint { .. } => None,
    }
}

/// Returns a copy of `change` without the token signing key. That key would let a reader of the journal impersonate any
/// user.
fn without_token_key(change: &ChangeAuth) -> ChangeAuth {
    let mut change = change.clone();
    if let Some(Change::Enable(enable)) = &mut change.change {
        enable.token_key = Bytes::new();
    }
    change
}

#[cfg(test)]
mod tests {
    use proto::node::EnableAuth;

    use super::*;

    #[test]
    fn journal_omits_the_token_signing_key() {
        let enable = ChangeAuth {
            change: Some(Change::Enable(EnableAuth {
                token_key: "secret".into(),
            })),
        };
        let recorded = without_token_key(&enable);
        assert!(!recorded.encode_to_vec().windows(6).any(|bytes| bytes == b"secret"));
    }
}
