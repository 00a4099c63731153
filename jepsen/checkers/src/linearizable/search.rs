//! A resumable search of one partition: the Wing and Gong algorithm with Lowe's memoization of configurations.
//!
//! ```text
//!   given     A  B  C          the caller's order hint
//!   ends      B  A  C          the earliest end of a pending operation is the deadline
//!   lift A    B  C             any operation called by the deadline may come next; try them in the given order
//!   no candidate left: put the last operation back and try the one given after it
//! ```
//!
//! The given order only determines the order of attempts. If the given order is valid, the search confirms it in one
//! pass. An invalid order costs time but does not change the verdict.
//!
//! A configuration is a set of linearized operations plus a state, and each is explored only once. The set is stored as
//! the XOR of a random 128-bit number per operation and the state as an ID, so a configuration takes 20 bytes for any
//! history length. A wrong verdict would require a 128-bit collision.
//!
//! An operation without an end time never sets the deadline, and is tried after all operations that have an end time.
//! `check_partitions` sets the step budget.

use super::{DeadEnd, Interval, Model, Verdict};
use crate::history::NEVER;
use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasherDefault, Hasher},
};

pub struct Search<M: Model> {
    model: M,
    intervals: Vec<Interval<M::Operation>>,
    open: Pending,
    state: u32,
    set: u128,
    /// The list node of the operation that was last tried in the current configuration.
    at: usize,
    stack: Vec<Frame>,
    states: States<M::State>,
    seen: HashSet<(u128, u32), BuildHasherDefault<FastHasher>>,
    steps: u64,
    longest: DeadEnd,
    dead_depth: Option<usize>,
}

/// A linearized operation and the configuration that preceded the operation, saved for backtracking.
struct Frame {
    node: usize,
    state: u32,
    set: u128,
}

impl<M: Model> Search<M> {
    /// Creates a search that tries `intervals` in the given order.
    pub fn new(model: M, mut intervals: Vec<Interval<M::Operation>>) -> Search<M> {
        intervals.sort_by_key(|interval| interval.end == NEVER);
        let mut states = States::new();
        let initial = model.initial();
        let heap = model.heap_bytes(&initial);
        let state = states.number(initial, heap);
        Search {
            open: Pending::of(&intervals),
            model,
            intervals,
            at: HEAD,
            state,
            set: 0,
            stack: Vec::new(),
            states,
            seen: HashSet::default(),
            steps: 0,
            longest: DeadEnd::default(),
            dead_depth: None,
        }
    }

    /// Runs at most `steps` steps. Returns `None` if there is no verdict yet.
    pub fn run(&mut self, steps: u64) -> Option<Verdict> {
        for _ in 0..steps {
            let Some((blocked, deadline)) = self.open.deadline() else {
                return Some(Verdict::Linearizable);
            };
            self.steps += 1;
            if let Some(next) = self.open.after(self.at, deadline) {
                self.at = next;
                if self.open.calls[next] <= deadline {
                    self.lift();
                }
                continue;
            }
            self.note_dead_end(blocked);
            let Some(frame) = self.stack.pop() else {
                return Some(Verdict::Illegal(std::mem::take(&mut self.longest)));
            };
            self.put_back(&frame);
        }
        None
    }

    /// Returns the number of steps run and resets the counter.
    pub fn take_steps(&mut self) -> u64 {
        std::mem::take(&mut self.steps)
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        // Each hash table slot has an entry and a control byte, and the load factor is 7/8.
        self.seen.capacity() * (size_of::<(u128, u32)>() + 1) * 8 / 7 + self.states.bytes
    }

    /// Linearizes the current operation, if the model accepts it and the resulting configuration is new.
    fn lift(&mut self) {
        let node = self.at;
        let operation = &self.intervals[operation_of(node)].operation;
        let Some(next) = self.model.step(self.states.get(self.state), operation) else {
            return;
        };
        let heap = self.model.heap_bytes(&next);
        let next = self.states.number(next, heap);
        let set = self.set ^ random_of(node);
        if !self.seen.insert((set, next)) {
            return;
        }
        self.stack.push(Frame {
            node,
            state: self.state,
            set: self.set,
        });
        (self.state, self.set) = (next, set);
        self.open.remove(node);
        self.at = HEAD;
    }

    fn put_back(&mut self, frame: &Frame) {
        (self.state, self.set) = (frame.state, frame.set);
        self.open.restore(frame.node);
        self.at = frame.node;
    }

    fn note_dead_end(&mut self, blocked: usize) {
        if self.dead_depth.is_some_and(|depth| depth >= self.stack.len()) {
            return;
        }
        self.dead_depth = Some(self.stack.len());
        let index = |node| self.intervals[operation_of(node)].index;
        self.longest = DeadEnd {
            linearized: self.stack.iter().map(|frame| index(frame.node)).collect(),
            blocked: index(blocked),
        };
    }
}

/// Sentinel node of the circular lists. Operations are numbered from 1 in the given order.
const HEAD: usize = 0;

fn operation_of(node: usize) -> usize {
    node - 1
}

/// The operations that are not linearized yet.
struct Pending {
    /// Call time of each operation, indexed by list node.
    calls: Vec<u64>,
    /// For each node, the minimum call time over that node and all later nodes in the same list.
    earliest: Vec<u64>,
    ends: Vec<u64>,
    /// Operations that have an end time, in the order in which they are tried.
    ending: List,
    /// Operations that have an end time, sorted by that time.
    by_end: List,
    /// Operations that have no end time, in the order in which they are tried.
    endless: List,
    /// The first node whose operation has no end time.
    first_endless: usize,
}

impl Pending {
    /// Builds the lists of pending operations. In `intervals`, those without an end time must come last.
    fn of<O>(intervals: &[Interval<O>]) -> Pending {
        let count = intervals.len();
        let mut calls = vec![NEVER];
        calls.extend(intervals.iter().map(|interval| interval.call));
        let mut ends = vec![NEVER];
        ends.extend(intervals.iter().map(|interval| interval.end));
        let first_endless = 1 + intervals.partition_point(|interval| interval.end != NEVER);
        let mut earliest = calls.clone();
        for node in (1..count).rev().filter(|node| node + 1 != first_endless) {
            earliest[node] = earliest[node].min(earliest[node + 1]);
        }
        let mut by_end: Vec<usize> = (1..first_endless).collect();
        by_end.sort_by_key(|node| ends[*node]);
        Pending {
            ending: List::of(count, 1..first_endless),
            by_end: List::of(count, by_end),
            endless: List::of(count, first_endless..=count),
            calls,
            earliest,
            ends,
            first_endless,
        }
    }

    /// Returns the pending node with the earliest end time, and that time. Returns `None` if no pending node has an end
    /// time.
    fn deadline(&self) -> Option<(usize, u64)> {
        let first = self.by_end.next(HEAD);
        (first != HEAD).then(|| (first, self.ends[first]))
    }

    /// Returns the next candidate after `node`, or `None` if no later node was called at or before `deadline`.
    fn after(&self, node: usize, deadline: u64) -> Option<usize> {
        let in_time = |node: &usize| *node != HEAD && self.earliest[*node] <= deadline;
        if node >= self.first_endless {
            return Some(self.endless.next(node)).filter(in_time);
        }
        let ending = Some(self.ending.next(node)).filter(in_time);
        ending.or_else(|| Some(self.endless.next(HEAD)).filter(in_time))
    }

    fn remove(&mut self, node: usize) {
        if node < self.first_endless {
            self.ending.remove(node);
            self.by_end.remove(node);
        } else {
            self.endless.remove(node);
        }
    }

    /// Reinserts a node. Nodes must be restored in reverse order of removal.
    fn restore(&mut self, node: usize) {
        if node < self.first_endless {
            self.ending.restore(node);
            self.by_end.restore(node);
        } else {
            self.endless.restore(node);
        }
    }
}

/// A circular doubly linked list of nodes, with [`HEAD`] as its sentinel.
struct List {
    next: Vec<usize>,
    prev: Vec<usize>,
}

impl List {
    /// Creates a list of `nodes` in the given order. Every node number must be at most `count`.
    fn of(count: usize, nodes: impl IntoIterator<Item = usize>) -> List {
        let mut list = List {
            next: vec![HEAD; count + 1],
            prev: vec![HEAD; count + 1],
        };
        let mut last = HEAD;
        for node in nodes {
            list.next[last] = node;
            list.prev[node] = last;
            last = node;
        }
        list.prev[HEAD] = last;
        list
    }

    fn next(&self, node: usize) -> usize {
        self.next[node]
    }

    fn remove(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = next;
        self.prev[next] = prev;
    }

    /// Reinserts a node. Nodes must be restored in reverse order of removal.
    fn restore(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = node;
        self.prev[next] = node;
    }
}

/// Interned states, each with an ID.
struct States<S> {
    numbers: HashMap<S, u32>,
    all: Vec<S>,
    bytes: usize,
}

impl<S: Clone + Eq + std::hash::Hash> States<S> {
    fn new() -> States<S> {
        States {
            numbers: HashMap::new(),
            all: Vec::new(),
            bytes: 0,
        }
    }

    fn get(&self, number: u32) -> &S {
        &self.all[number as usize]
    }

    fn number(&mut self, state: S, heap_bytes: usize) -> u32 {
        if let Some(number) = self.numbers.get(&state) {
            return *number;
        }
        let number = u32::try_from(self.all.len()).expect("memory runs out before 2^32 states");
        // The state is stored in both the map and the list. The two copies share their heap data.
        self.bytes += 2 * size_of::<S>() + heap_bytes + size_of::<u32>();
        self.all.push(state.clone());
        self.numbers.insert(state, number);
        number
    }
}

/// Returns a fixed pseudo-random number for an operation.
fn random_of(operation: usize) -> u128 {
    let spread = |seed: u64| {
        let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let (high, low) = (spread(2 * operation as u64), spread(2 * operation as u64 + 1));
    (u128::from(high) << 64) | u128::from(low)
}

/// A cheap hasher for keys that are already random.
#[derive(Default)]
struct FastHasher(u64);

impl Hasher for FastHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0.rotate_left(8) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
    }

    fn write_u128(&mut self, number: u128) {
        self.0 ^= number as u64;
    }

    fn write_u32(&mut self, number: u32) {
        self.0 = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
