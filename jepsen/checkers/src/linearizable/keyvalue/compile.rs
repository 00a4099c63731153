//! Compiles the requests and replies of one partition to steps, with keys and values interned as numbers.
//!
//! `machine` executes the steps.

use super::{
    cells::Cell,
    machine::{Action, Condition, KeyValues, ReadResult, Step, Target},
};
use crate::{
    history::{Compare, CompareTarget, KeyValue, Operation, Outcome, Reply, Request, Txn},
    model::contains,
};
use std::{collections::HashMap, ops::Range};

/// Maps the keys and values of a partition to numbers.
pub struct Interner<'a> {
    /// Sorted, so that a key range maps to a range of numbers.
    keys: Vec<&'a str>,
    values: HashMap<String, u32>,
    texts: Vec<String>,
}

impl<'a> Interner<'a> {
    /// Creates an interner. `keys` must be sorted.
    pub fn new(keys: Vec<&'a str>) -> Interner<'a> {
        Interner {
            keys,
            values: HashMap::new(),
            texts: Vec::new(),
        }
    }

    pub fn into_machine(self) -> KeyValues {
        KeyValues {
            keys: self.keys.len(),
            values: self.texts,
        }
    }

    /// Compiles an operation to a step. `name` is the revision that the step assigns to the keys that it writes.
    pub fn compile(&mut self, operation: &Operation, name: i64) -> Step {
        let reply = match &operation.outcome {
            Outcome::Ok(reply) => Some(reply),
            _ => None,
        };
        let action = self.action(&operation.request, reply);
        Step { action, name }
    }

    fn range(&self, key: &str, range_end: &str) -> Range<usize> {
        let start = self.keys.partition_point(|known| *known < key);
        let count = self.keys[start..]
            .iter()
            .take_while(|known| contains(key, range_end, known))
            .count();
        start..start + count
    }

    fn value(&mut self, text: &str) -> u32 {
        if let Some(number) = self.values.get(text) {
            return *number;
        }
        let number = self.texts.len() as u32;
        self.texts.push(text.to_owned());
        self.values.insert(text.to_owned(), number);
        number
    }

    fn cell(&mut self, kv: &KeyValue) -> Option<(usize, Cell)> {
        let key = self.keys.binary_search(&kv.key.as_str()).ok()?;
        let cell = Cell {
            value: self.value(&kv.value),
            version: kv.version,
            create: kv.create_revision,
            modified: kv.mod_revision,
        };
        Some((key, cell))
    }

    /// Converts the key-values of a response to key numbers and cells. Returns `None` if a key is outside this
    /// partition, which means that no state can produce the response.
    fn cells(&mut self, kvs: &[KeyValue]) -> Option<Vec<(usize, Cell)>> {
        kvs.iter().map(|kv| self.cell(kv)).collect()
    }

    fn action(&mut self, request: &Request, reply: Option<&Reply>) -> Action {
        self.try_action(request, reply).unwrap_or(Action::Never)
    }

    fn try_action(&mut self, request: &Request, reply: Option<&Reply>) -> Option<Action> {
        Some(match (request, reply) {
            (Request::Range(range), reply) => {
                let returned = match reply {
                    // Skip the check if there is no reply, or if this is a historical read inside a transaction. Such a
                    // read says nothing about the current state.
                    None => None,
                    Some(_) if range.revision > 0 => None,
                    Some(Reply::Range(reply)) => Some(ReadResult {
                        count: reply.count as usize,
                        more: reply.more,
                        cells: if range.count_only {
                            None
                        } else {
                            Some(self.cells(&reply.kvs)?)
                        },
                        keys_only: range.keys_only,
                    }),
                    Some(_) => return None,
                };
                Action::Get {
                    keys: self.range(&range.key, &range.range_end),
                    limit: range.limit.max(0) as usize,
                    returned,
                }
            }
            (Request::Put(put), reply) => {
                let before = match reply {
                    Some(Reply::Put { prev_kv, .. }) if put.prev_kv => Some(self.cells(prev_kv.as_slice())?),
                    None | Some(Reply::Put { .. }) => None,
                    Some(_) => return None,
                };
                Action::Put {
                    key: self.keys.binary_search(&put.key.as_str()).ok()?,
                    value: if put.ignore_value {
                        None
                    } else {
                        Some(self.value(&put.value))
                    },
                    before,
                }
            }
            (Request::DeleteRange(delete), reply) => {
                let (deleted, before) = match reply {
                    Some(Reply::DeleteRange { deleted, prev_kvs, .. }) => {
                        let before = if delete.prev_kv {
                            Some(self.cells(prev_kvs)?)
                        } else {
                            None
                        };
                        (Some(*deleted as usize), before)
                    }
                    None => (None, None),
                    Some(_) => return None,
                };
                Action::Delete {
                    keys: self.range(&delete.key, &delete.range_end),
                    deleted,
                    before,
                }
            }
            (Request::Txn(txn), reply) => self.txn(txn, reply)?,
            _ => return None,
        })
    }

    fn txn(&mut self, txn: &Txn, reply: Option<&Reply>) -> Option<Action> {
        let (succeeded, replies) = match reply {
            Some(Reply::Txn { succeeded, replies, .. }) => (Some(*succeeded), Some(replies)),
            None => (None, None),
            Some(_) => return None,
        };
        let taken = if succeeded == Some(true) {
            &txn.success
        } else {
            &txn.failure
        };
        if replies.is_some_and(|replies| replies.len() != taken.len()) {
            return None;
        }
        let mut branch = |requests: &[Request], is_taken: bool| -> Vec<Action> {
            let actions = requests.iter().enumerate().map(|(at, request)| {
                let reply = replies.filter(|_| is_taken).map(|replies| &replies[at]);
                self.action(request, reply)
            });
            actions.collect()
        };
        let success = branch(&txn.success, succeeded == Some(true));
        let failure = branch(&txn.failure, succeeded == Some(false));
        Some(Action::Txn {
            compares: txn.compares.iter().map(|compare| self.condition(compare)).collect(),
            succeeded,
            success,
            failure,
        })
    }

    fn condition(&self, compare: &Compare) -> Condition {
        Condition {
            keys: self.range(&compare.key, &compare.range_end),
            result: compare.result,
            target: match &compare.target {
                CompareTarget::Version(version) => Target::Version(*version),
                CompareTarget::Create(revision) => Target::Create(*revision),
                CompareTarget::Mod(revision) => Target::Modified(*revision),
                CompareTarget::Value(value) => Target::Value(value.clone()),
                CompareTarget::Lease(lease) => Target::Lease(*lease),
            },
        }
    }
}
