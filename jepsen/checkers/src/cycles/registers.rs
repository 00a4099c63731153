//! Checks transactions on registers with unique values. A read identifies the transaction that wrote the value, but
//! reveals nothing about earlier versions of the key.
//!
//! ```text
//!   absent < every value             a key is absent initially
//!   x < y    a transaction read x and wrote y
//!   x < y    x was seen or written before y was, in real time      (each key alone is linearizable)
//! ```
//!
//! These rules give a partial order of versions. A cycle in that order is an anomaly.

use super::{
    graph::{Edge, Graph},
    transaction::{RegisterOperation, Status, Transaction, anomaly},
};
use crate::{Anomaly, explain, history::NEVER};
use std::collections::{BTreeMap, BTreeSet};

type Registers = Transaction<RegisterOperation>;
/// The value of a register, or `None` before the first write.
type Value<'a> = Option<&'a str>;

pub fn check(transactions: &[Registers]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let keys = Keys::of(transactions);
    for transaction in transactions.iter().filter(|each| each.status == Status::Committed) {
        anomalies.extend(internal(transaction));
        anomalies.extend(invalid_reads(transactions, transaction, &keys));
    }
    anomalies.extend(lost_updates(transactions));
    let mut graph = Graph::new(transactions);
    for (key, accesses) in &keys.accesses {
        let order = version_order(accesses);
        if let Some((x, y)) = find_cycle(&order) {
            let indexes: Vec<_> = accesses
                .iter()
                .filter(|access| access.value == x || access.value == y)
                .map(|access| transactions[access.transaction].index)
                .collect();
            let [x, y] = [x, y].map(explain::optional);
            let text = format!("{key} was {x} before it was {y}, but also {y} before it was {x}");
            anomalies.push(anomaly("cyclic versions", text, &indexes));
            continue;
        }
        keys.connect(key, accesses, &order, &mut graph);
    }
    anomalies.extend(graph.cycles());
    anomalies
}

/// A transaction's first read or last write of a key.
struct Access<'a> {
    transaction: usize,
    value: Value<'a>,
    /// If this access is a write, the value that the transaction read from the key before writing.
    after: Option<Value<'a>>,
    is_write: bool,
    invoked: u64,
    returned: u64,
}

struct Keys<'a> {
    /// Maps each (key, value) to the transaction that wrote it, and whether this was that transaction's last write to
    /// the key.
    writers: BTreeMap<(&'a str, &'a str), (usize, bool)>,
    accesses: BTreeMap<&'a str, Vec<Access<'a>>>,
}

impl<'a> Keys<'a> {
    fn of(transactions: &'a [Registers]) -> Keys<'a> {
        let mut keys = Keys {
            writers: BTreeMap::new(),
            accesses: BTreeMap::new(),
        };
        for (number, transaction) in transactions.iter().enumerate() {
            for (key, value) in writes(transaction) {
                let is_last = writes(transaction).filter(|(own, _)| *own == key).last() == Some((key, value));
                keys.writers.insert((key, value), (number, is_last));
            }
        }
        let seen: BTreeSet<(&str, &str)> = transactions
            .iter()
            .filter(|transaction| transaction.status == Status::Committed)
            .flat_map(external_reads)
            .filter_map(|(key, value)| Some((key, value?)))
            .collect();
        for (number, transaction) in transactions.iter().enumerate() {
            let has_happened = match transaction.status {
                Status::Committed => true,
                Status::Aborted => false,
                Status::Unknown => writes(transaction).any(|write| seen.contains(&write)),
            };
            if has_happened {
                keys.see(number, transaction);
            }
        }
        keys
    }

    fn see(&mut self, number: usize, transaction: &'a Registers) {
        let mut read: BTreeMap<&str, Value<'_>> = BTreeMap::new();
        let access = |value, after, is_write| Access {
            transaction: number,
            value,
            after,
            is_write,
            invoked: transaction.invoked,
            returned: transaction.returned,
        };
        for (key, value) in external_reads(transaction) {
            read.insert(key, value);
            self.accesses.entry(key).or_default().push(access(value, None, false));
        }
        let last: BTreeMap<&str, &str> = writes(transaction).collect();
        for (key, value) in last {
            let after = read.get(key).copied();
            self.accesses
                .entry(key)
                .or_default()
                .push(access(Some(value), after, true));
        }
    }

    fn connect(&self, key: &'a str, accesses: &[Access<'a>], order: &Order<'a>, graph: &mut Graph) {
        let writer = |value: Value<'_>| {
            value
                .and_then(|value| self.writers.get(&(key, value)))
                .map(|(writer, _)| *writer)
        };
        let mut readers: BTreeMap<Value<'_>, Vec<usize>> = BTreeMap::new();
        for reader in accesses.iter().filter(|access| !access.is_write) {
            readers.entry(reader.value).or_default().push(reader.transaction);
        }
        for (before, later) in order {
            for after in later {
                let Some(next) = writer(*after) else { continue };
                if let Some(first) = writer(*before) {
                    graph.add(first, next, Edge::WriteWrite);
                }
                for reader in readers.get(before).into_iter().flatten() {
                    graph.add(*reader, next, Edge::ReadWrite);
                }
            }
        }
        for (value, readers) in readers {
            for (reader, writer) in readers.into_iter().filter_map(|reader| Some((reader, writer(value)?))) {
                graph.add(writer, reader, Edge::WriteRead);
            }
        }
    }
}

fn writes(transaction: &Registers) -> impl Iterator<Item = (&str, &str)> {
    transaction.operations.iter().filter_map(|operation| match operation {
        RegisterOperation::Write { key, value } => Some((key.as_str(), value.as_str())),
        RegisterOperation::Read { .. } => None,
    })
}

/// Returns the transaction's first read of each key. Omits keys that the transaction wrote before reading them.
fn external_reads(transaction: &Registers) -> Vec<(&str, Value<'_>)> {
    let mut known: BTreeSet<&str> = BTreeSet::new();
    let mut external = Vec::new();
    for operation in &transaction.operations {
        match operation {
            RegisterOperation::Write { key, .. } => {
                known.insert(key);
            }
            RegisterOperation::Read { key, value } => {
                if known.insert(key) {
                    external.push((key.as_str(), value.as_deref()));
                }
            }
        }
    }
    external
}

fn internal(transaction: &Registers) -> Option<Anomaly> {
    let mut known: BTreeMap<&str, Value<'_>> = BTreeMap::new();
    for operation in &transaction.operations {
        match operation {
            RegisterOperation::Write { key, value } => {
                known.insert(key, Some(value));
            }
            RegisterOperation::Read { key, value } => {
                let before = known.insert(key, value.as_deref());
                if let Some(before) = before.filter(|before| *before != value.as_deref()) {
                    let [value, before] = [value.as_deref(), before].map(explain::optional);
                    let text = format!("a transaction reads {key} as {value} after it read or wrote it as {before}");
                    return Some(anomaly("internal", text, &[transaction.index]));
                }
            }
        }
    }
    None
}

/// Finds reads of aborted writes, intermediate writes and values that were never written.
fn invalid_reads(transactions: &[Registers], reader: &Registers, keys: &Keys<'_>) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (key, value) in external_reads(reader) {
        let Some(value) = value else { continue };
        let Some((writer, is_last)) = keys.writers.get(&(key, value)) else {
            let text = format!("{key} is read as \"{value}\", which no transaction wrote");
            anomalies.push(anomaly("garbage read", text, &[reader.index]));
            continue;
        };
        let writer = &transactions[*writer];
        let indexes = [writer.index, reader.index];
        if writer.status == Status::Aborted {
            let text = format!("{key} is read as \"{value}\", whose transaction was not applied");
            anomalies.push(anomaly("G1a", text, &indexes));
        } else if !is_last {
            let text = format!("{key} is read as \"{value}\" in the middle of its transaction");
            anomalies.push(anomaly("G1b", text, &indexes));
        }
    }
    anomalies
}

fn lost_updates(transactions: &[Registers]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut updates: BTreeMap<(&str, Value<'_>), usize> = BTreeMap::new();
    for transaction in transactions.iter().filter(|each| each.status == Status::Committed) {
        for (key, value) in external_reads(transaction) {
            if !writes(transaction).any(|(own, _)| own == key) {
                continue;
            }
            if let Some(other) = updates.insert((key, value), transaction.index) {
                let text = format!("both read {key} as {}, and both wrote it", explain::optional(value));
                anomalies.push(anomaly("lost update", text, &[other, transaction.index]));
            }
        }
    }
    anomalies
}

/// A partial version order of one key. Maps each value to the values that are known to follow it directly.
type Order<'a> = BTreeMap<Value<'a>, BTreeSet<Value<'a>>>;

fn version_order<'a>(accesses: &[Access<'a>]) -> Order<'a> {
    let mut order = Order::new();
    let mut follows = |before: Value<'a>, after: Value<'a>| {
        if before != after {
            order.entry(before).or_default().insert(after);
        }
    };
    for access in accesses {
        if access.value.is_some() {
            follows(None, access.value);
        }
        if let Some(before) = access.after {
            follows(before, access.value);
        }
    }
    let mut by_call: Vec<&Access<'_>> = accesses.iter().collect();
    by_call.sort_by_key(|access| access.invoked);
    let mut by_return: Vec<&Access<'_>> = accesses.iter().filter(|access| access.returned != NEVER).collect();
    by_return.sort_by_key(|access| access.returned);
    let mut ended = 0;
    let mut recent: Vec<&Access<'_>> = Vec::new();
    for access in by_call {
        while by_return
            .get(ended)
            .is_some_and(|earlier| earlier.returned < access.invoked)
        {
            let newest = by_return[ended];
            // Drop the accesses that returned before `newest` was called. They are already ordered before `newest`.
            recent.retain(|earlier| earlier.returned >= newest.invoked);
            recent.push(newest);
            ended += 1;
        }
        for earlier in &recent {
            follows(earlier.value, access.value);
        }
    }
    order
}

/// Returns two values that lie on a cycle in `order`, or `None` if `order` is acyclic.
fn find_cycle<'a>(order: &Order<'a>) -> Option<(Value<'a>, Value<'a>)> {
    // Depth-first search. Colour 1 means on the current path, and 2 means finished.
    let mut colours: BTreeMap<Value<'a>, u8> = BTreeMap::new();
    for root in order.keys() {
        if colours.contains_key(root) {
            continue;
        }
        let mut calls = vec![(*root, order.get(root).into_iter().flatten())];
        colours.insert(*root, 1);
        while let Some((value, next)) = calls.last_mut() {
            let value = *value;
            let Some(after) = next.next() else {
                colours.insert(value, 2);
                calls.pop();
                continue;
            };
            match colours.get(after) {
                Some(1) => return Some((*after, value)),
                Some(_) => {}
                None => {
                    colours.insert(*after, 1);
                    calls.push((*after, order.get(after).into_iter().flatten()));
                }
            }
        }
    }
    None
}
