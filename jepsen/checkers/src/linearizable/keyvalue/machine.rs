//! The sequential key-value model of one partition. Keys are numbered in sort order, and each key has a `Cell` with its
//! value and metadata.
//!
//! `compile` assigns the numbers, and `cells` stores the state.

use super::cells::{Cell, Cells};
use crate::{history::CompareResult, linearizable::Model};
use std::{cmp::Ordering, ops::Range};

/// A request with its response. A response field is `None` if it is unknown or not checked.
#[derive(Clone, Debug)]
pub enum Action {
    Get {
        keys: Range<usize>,
        limit: usize,
        returned: Option<ReadResult>,
    },
    Put {
        key: usize,
        /// The ID of the new value, or `None` to keep the current value.
        value: Option<u32>,
        /// The returned `prev_kv`, which has at most one entry.
        before: Option<Vec<(usize, Cell)>>,
    },
    Delete {
        keys: Range<usize>,
        deleted: Option<usize>,
        before: Option<Vec<(usize, Cell)>>,
    },
    Txn {
        compares: Vec<Condition>,
        succeeded: Option<bool>,
        success: Vec<Action>,
        failure: Vec<Action>,
    },
    /// A response that no state can produce.
    Never,
}

/// The response to a read.
#[derive(Clone, Debug)]
pub struct ReadResult {
    pub count: usize,
    pub more: bool,
    /// The returned keys, or `None` for a `count_only` read. Values are not compared for a `keys_only` read.
    pub cells: Option<Vec<(usize, Cell)>>,
    pub keys_only: bool,
}

#[derive(Clone, Debug)]
pub struct Condition {
    pub keys: Range<usize>,
    pub result: CompareResult,
    pub target: Target,
}

#[derive(Clone, Debug)]
pub enum Target {
    Version(i64),
    Create(i64),
    Modified(i64),
    Value(String),
    /// A compare of the lease ID. In this model every key has lease 0, because the search skips partitions that contain
    /// leased keys.
    Lease(i64),
}

/// An action, and the revision that the action assigns to the keys that it writes.
#[derive(Clone, Debug)]
pub struct Step {
    pub action: Action,
    pub name: i64,
}

pub struct KeyValues {
    pub keys: usize,
    /// Interned values, indexed by ID.
    pub values: Vec<String>,
}

impl Model for KeyValues {
    type Operation = Step;
    type State = Cells;

    fn initial(&self) -> Cells {
        Cells::none(self.keys)
    }

    fn step(&self, state: &Cells, step: &Step) -> Option<Cells> {
        let mut cells = state.successor();
        self.act(state, &mut cells, step, &step.action).then_some(cells)
    }

    fn heap_bytes(&self, state: &Cells) -> usize {
        state.own_bytes()
    }
}

impl KeyValues {
    /// Applies `action` to `cells`, and returns whether the result matches the recorded response. All compares,
    /// including nested compares, are evaluated on `start`, the state before the step.
    fn act(&self, start: &Cells, cells: &mut Cells, step: &Step, action: &Action) -> bool {
        match action {
            Action::Get { keys, limit, returned } => returned
                .as_ref()
                .is_none_or(|returned| read(cells, keys.clone(), *limit, returned)),
            Action::Put { key, value, before } => {
                if let Some(before) = before
                    && !matches_response(cells, *key, before.first().map(|(_, cell)| cell), false)
                {
                    return false;
                }
                let old = cells.get(*key);
                let Some(value) = value.or(old.map(|old| old.value)) else {
                    return false;
                };
                let cell = Cell {
                    value,
                    version: old.map_or(1, |old| old.version + 1),
                    create: old.map_or(step.name, |old| old.create),
                    modified: step.name,
                };
                cells.set(*key, Some(cell));
                true
            }
            Action::Delete { keys, deleted, before } => {
                let found = keys.clone().filter(|key| cells.get(*key).is_some());
                let found: Vec<_> = found.collect();
                if deleted.is_some_and(|deleted| deleted != found.len()) {
                    return false;
                }
                let agrees = before.as_ref().is_none_or(|before| {
                    before.len() == found.len()
                        && before.iter().zip(&found).all(|((returned, cell), key)| {
                            returned == key && matches_response(cells, *key, Some(cell), false)
                        })
                });
                for key in found {
                    cells.set(key, None);
                }
                agrees
            }
            Action::Txn {
                compares,
                succeeded,
                success,
                failure,
            } => {
                let holds = compares.iter().all(|condition| self.holds(start, condition));
                if succeeded.is_some_and(|succeeded| succeeded != holds) {
                    return false;
                }
                let branch = if holds { success } else { failure };
                branch.iter().all(|action| self.act(start, cells, step, action))
            }
            Action::Never => false,
        }
    }

    fn holds(&self, cells: &Cells, condition: &Condition) -> bool {
        let mut found = condition.keys.clone().filter_map(|key| cells.get(key)).peekable();
        if found.peek().is_none() {
            return self.holds_for(condition, None);
        }
        found.all(|cell| self.holds_for(condition, Some(&cell)))
    }

    fn holds_for(&self, condition: &Condition, cell: Option<&Cell>) -> bool {
        let ordering = match (&condition.target, cell) {
            (Target::Version(wanted), _) => cell.map_or(0, |cell| cell.version).cmp(wanted),
            (Target::Create(wanted), _) => cell.map_or(0, |cell| cell.create).cmp(wanted),
            (Target::Modified(wanted), _) => cell.map_or(0, |cell| cell.modified).cmp(wanted),
            (Target::Lease(wanted), _) => 0.cmp(wanted),
            (Target::Value(wanted), Some(cell)) => self.values[cell.value as usize].cmp(wanted),
            (Target::Value(_), None) => return false,
        };
        match condition.result {
            CompareResult::Equal => ordering == Ordering::Equal,
            CompareResult::NotEqual => ordering != Ordering::Equal,
            CompareResult::Greater => ordering == Ordering::Greater,
            CompareResult::Less => ordering == Ordering::Less,
        }
    }
}

fn read(cells: &mut Cells, keys: Range<usize>, limit: usize, returned: &ReadResult) -> bool {
    let found: Vec<_> = keys.filter(|key| cells.get(*key).is_some()).collect();
    if returned.count != found.len() {
        return false;
    }
    let Some(returned_cells) = &returned.cells else {
        return !returned.more;
    };
    let shown = if limit > 0 { limit.min(found.len()) } else { found.len() };
    returned.more == (shown < found.len())
        && returned_cells.len() == shown
        && returned_cells
            .iter()
            .zip(&found)
            .all(|((key, cell), at)| key == at && matches_response(cells, *at, Some(cell), returned.keys_only))
}

/// Returns whether the cell of `key` matches the cell that the response `returned`. Placeholder revisions in the stored
/// cell are first replaced with the revisions from the response.
fn matches_response(cells: &mut Cells, key: usize, returned: Option<&Cell>, keys_only: bool) -> bool {
    let held = cells.get(key);
    let (Some(mut cell), Some(returned)) = (held, returned) else {
        return held.is_none() && returned.is_none();
    };
    if cell.modified < 0 {
        if cell.create == cell.modified {
            cell.create = returned.create;
        }
        cell.modified = returned.modified;
    }
    if cell.create < 0 {
        cell.create = returned.create;
    }
    cells.set(key, Some(cell));
    let value = if keys_only { cell.value } else { returned.value };
    cell == Cell { value, ..*returned }
}
