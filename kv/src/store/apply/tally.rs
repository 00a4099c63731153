//! Counts applied commands for metrics. The state machine does not read the counts.

use super::response::Response;
use proto::{
    Counted, Error,
    etcdserverpb::{TxnResponse, response_op::Response as Inner},
    node::Command,
};

/// Counts of commands and their operations, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Command counts as `[failed, successful]` pairs, indexed by [`Counted`].
    pub commands: [[u64; 2]; Counted::ALL.len()],
    /// Number of puts. This count, `deletes` and `ranges` all include operations in transactions.
    pub puts: u64,
    pub deletes: u64,
    pub ranges: u64,
    /// Transactions with at least two operations.
    pub txns: u64,
    /// Expired leases.
    pub expired: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, command: &Command, result: &Result<Response, Error>) {
        let counted = command.op.as_ref().map_or(Counted::Other, |op| op.row().counted);
        self.commands[counted as usize][usize::from(result.is_ok())] += 1;
        match result {
            Ok(Response::Put(_)) => self.puts += 1,
            Ok(Response::DeleteRange(_)) => self.deletes += 1,
            Ok(Response::LeaseExpire(ended)) => self.expired += ended.len() as u64,
            Ok(Response::Txn(response)) => {
                let before = self.puts + self.deletes + self.ranges;
                self.add_operations(response);
                self.txns += u64::from(self.puts + self.deletes + self.ranges > before + 1);
            }
            _ => {}
        }
    }

    fn add_operations(&mut self, response: &TxnResponse) {
        for operation in &response.responses {
            match &operation.response {
                Some(Inner::ResponsePut(_)) => self.puts += 1,
                Some(Inner::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(Inner::ResponseRange(_)) => self.ranges += 1,
                // The recursion is bounded by the nesting limit of transactions.
                Some(Inner::ResponseTxn(inner)) => self.add_operations(inner),
                None => {}
            }
        }
    }

    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (own, others) in self
            .commands
            .as_flattened_mut()
            .iter_mut()
            .zip(other.commands.as_flattened())
        {
            *own += others;
        }
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.ranges += other.ranges;
        self.txns += other.txns;
        self.expired += other.expired;
    }
}
