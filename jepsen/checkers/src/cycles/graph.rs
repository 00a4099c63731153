//! The transaction dependency graph. Finds its strongly connected components and a short cycle for each anomaly.
//!
//! ```text
//!   T1 --ww--> T2 --rw--> T3 --rt--> T1            G-single-realtime: one rw edge and a real-time edge
//! ```
//!
//! Direct real-time edges would number O(n²). Instead, the graph has a chain of nodes for points in time. A transaction
//! has an edge into the chain at its return and an edge from the chain at its call, which takes O(n) edges. `lists` and
//! `registers` add the other edges.

use super::transaction::{Transaction, anomaly};
use crate::{Anomaly, history::NEVER};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Edge {
    WriteWrite,
    WriteRead,
    ReadWrite,
    RealTime,
}

impl Edge {
    /// Describes the edge between the transactions on two lines of the history.
    fn describe(self, from: usize, to: usize) -> String {
        match self {
            Edge::WriteWrite => format!("line {to} overwrote a write of line {from}"),
            Edge::WriteRead => format!("line {to} read a write of line {from}"),
            Edge::ReadWrite => format!("line {from} did not see a write of line {to}"),
            Edge::RealTime => format!("line {from} ended before line {to} started"),
        }
    }
}

/// Maximum number of cycles reported per anomaly kind.
const CYCLES_MAX: usize = 8;
/// Maximum number of start nodes or rw edges from which a cycle search begins, per strongly connected component.
const TRIES_MAX: usize = 2000;

/// A dependency graph. The lowest-numbered nodes represent transactions, and the remaining nodes represent points in
/// time.
pub struct Graph {
    indexes: Vec<usize>,
    edges: Vec<BTreeSet<(usize, Edge)>>,
}

impl Graph {
    pub fn new<O>(transactions: &[Transaction<O>]) -> Graph {
        let mut graph = Graph {
            indexes: transactions.iter().map(|transaction| transaction.index).collect(),
            edges: vec![BTreeSet::new(); transactions.len()],
        };
        graph.add_real_time(transactions);
        graph
    }

    /// Adds an edge, ignoring self-loops.
    pub fn add(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.edges[from].insert((to, edge));
        }
    }

    fn add_real_time<O>(&mut self, transactions: &[Transaction<O>]) {
        let ends: BTreeSet<u64> = transactions
            .iter()
            .filter(|transaction| transaction.returned != NEVER)
            .map(|transaction| transaction.returned)
            .collect();
        let ends: Vec<u64> = ends.into_iter().collect();
        let first = self.indexes.len();
        self.edges.resize(first + ends.len(), BTreeSet::new());
        for instant in 1..ends.len() {
            self.add(first + instant - 1, first + instant, Edge::RealTime);
        }
        for (node, transaction) in transactions.iter().enumerate() {
            if transaction.returned != NEVER {
                let after = ends.partition_point(|end| *end < transaction.returned);
                self.add(node, first + after, Edge::RealTime);
            }
            let before = ends.partition_point(|end| *end < transaction.invoked);
            if before > 0 {
                self.add(first + before - 1, node, Edge::RealTime);
            }
        }
    }

    /// Returns an anomaly for each cycle found, most severe kind first. Within one strongly connected component, only
    /// cycles of the most severe kind are reported.
    pub fn cycles(&self) -> Vec<Anomaly> {
        use Edge::{ReadWrite, RealTime, WriteRead, WriteWrite};
        let kinds: [(&str, &[Edge], bool); 8] = [
            ("G0", &[WriteWrite], false),
            ("G1c", &[WriteWrite, WriteRead], false),
            ("G-single", &[WriteWrite, WriteRead], true),
            ("G2", &[WriteWrite, WriteRead, ReadWrite], false),
            ("G0-realtime", &[WriteWrite, RealTime], false),
            ("G1c-realtime", &[WriteWrite, WriteRead, RealTime], false),
            ("G-single-realtime", &[WriteWrite, WriteRead, RealTime], true),
            ("G2-realtime", &[WriteWrite, WriteRead, ReadWrite, RealTime], false),
        ];
        let mut named: BTreeSet<usize> = BTreeSet::new();
        let mut anomalies = Vec::new();
        for (name, edges, with_one_rw) in kinds {
            let mut wanted = edges.to_vec();
            if with_one_rw {
                wanted.push(ReadWrite);
            }
            let mut found = 0;
            for component in self.components(&wanted) {
                if found == CYCLES_MAX || component.iter().any(|node| named.contains(node)) {
                    continue;
                }
                let cycle = if with_one_rw {
                    self.cycle_with_one_rw(&component, edges)
                } else {
                    self.shortest_cycle(&component, edges)
                };
                if let Some(cycle) = cycle {
                    named.extend(component);
                    anomalies.push(self.describe(name, &cycle));
                    found += 1;
                }
            }
        }
        anomalies
    }

    fn cycle_with_one_rw(&self, component: &BTreeSet<usize>, edges: &[Edge]) -> Option<Vec<(usize, Edge)>> {
        let rw_edges = component.iter().flat_map(|from| {
            let rw_edges = self.edges[*from].iter().filter(|(_, edge)| *edge == Edge::ReadWrite);
            rw_edges.map(|(to, _)| (*from, *to))
        });
        let inside = rw_edges.filter(|(_, to)| component.contains(to));
        inside.take(TRIES_MAX).find_map(|(from, to)| {
            let mut cycle = vec![(from, Edge::ReadWrite)];
            cycle.extend(self.path(to, from, component, edges)?);
            Some(cycle)
        })
    }

    fn shortest_cycle(&self, component: &BTreeSet<usize>, edges: &[Edge]) -> Option<Vec<(usize, Edge)>> {
        component.iter().take(TRIES_MAX).find_map(|start| {
            let out = self.edges[*start].iter().filter(|(_, edge)| edges.contains(edge));
            out.filter(|(to, _)| component.contains(to)).find_map(|(to, edge)| {
                let mut cycle = vec![(*start, *edge)];
                cycle.extend(self.path(*to, *start, component, edges)?);
                Some(cycle)
            })
        })
    }

    /// Returns the shortest path from `from` to `to` within `component`, as a list of nodes, each with its outgoing
    /// edge.
    fn path(&self, from: usize, to: usize, component: &BTreeSet<usize>, edges: &[Edge]) -> Option<Vec<(usize, Edge)>> {
        let mut reached: BTreeMap<usize, (usize, Edge)> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            if node == to {
                break;
            }
            for (next, edge) in &self.edges[node] {
                let is_open = *next != from && !reached.contains_key(next);
                if is_open && edges.contains(edge) && component.contains(next) {
                    reached.insert(*next, (node, *edge));
                    queue.push_back(*next);
                }
            }
        }
        let mut path = Vec::new();
        let mut node = to;
        while node != from {
            let (before, edge) = *reached.get(&node)?;
            path.push((before, edge));
            node = before;
        }
        path.reverse();
        Some(path)
    }

    fn describe(&self, name: &str, cycle: &[(usize, Edge)]) -> Anomaly {
        // Skip the nodes that represent points in time, so that a path through such nodes is shown as a single edge.
        let transactions = cycle
            .iter()
            .filter_map(|(node, edge)| Some((*self.indexes.get(*node)?, *edge)));
        let (mut indexes, edges): (Vec<_>, Vec<_>) = transactions.unzip();
        let line = |at: usize| indexes[at % indexes.len()] + 1;
        let steps = edges
            .iter()
            .enumerate()
            .map(|(at, edge)| edge.describe(line(at), line(at + 1)));
        let text = steps.collect::<Vec<_>>().join(", and ");
        indexes.dedup();
        anomaly(name, text, &indexes)
    }

    /// Returns the strongly connected components with more than one node (Tarjan's algorithm, iterative).
    fn components(&self, edges: &[Edge]) -> Vec<BTreeSet<usize>> {
        let mut tarjan = Tarjan {
            index: vec![usize::MAX; self.edges.len()],
            low: vec![0; self.edges.len()],
            on_stack: vec![false; self.edges.len()],
            stack: Vec::new(),
            count: 0,
            found: Vec::new(),
        };
        for root in 0..self.edges.len() {
            if tarjan.index[root] == usize::MAX {
                self.visit(root, edges, &mut tarjan);
            }
        }
        tarjan.found
    }

    fn visit(&self, root: usize, edges: &[Edge], tarjan: &mut Tarjan) {
        let out = |node: usize| -> Vec<usize> {
            let wanted = self.edges[node].iter().filter(|(_, edge)| edges.contains(edge));
            wanted.map(|(to, _)| *to).collect()
        };
        tarjan.enter(root);
        let mut calls = vec![(root, out(root), 0)];
        while let Some((node, next, at)) = calls.last_mut() {
            let node = *node;
            if let Some(to) = next.get(*at).copied() {
                *at += 1;
                if tarjan.index[to] == usize::MAX {
                    tarjan.enter(to);
                    calls.push((to, out(to), 0));
                } else if tarjan.on_stack[to] {
                    tarjan.low[node] = tarjan.low[node].min(tarjan.index[to]);
                }
                continue;
            }
            calls.pop();
            if let Some((parent, ..)) = calls.last() {
                tarjan.low[*parent] = tarjan.low[*parent].min(tarjan.low[node]);
            }
            tarjan.leave(node);
        }
    }
}

struct Tarjan {
    index: Vec<usize>,
    low: Vec<usize>,
    on_stack: Vec<bool>,
    stack: Vec<usize>,
    count: usize,
    found: Vec<BTreeSet<usize>>,
}

impl Tarjan {
    fn enter(&mut self, node: usize) {
        self.index[node] = self.count;
        self.low[node] = self.count;
        self.count += 1;
        self.stack.push(node);
        self.on_stack[node] = true;
    }

    /// Finishes `node` after all its successors have been visited. If `node` is the root of a component, pops that
    /// component from the stack.
    fn leave(&mut self, node: usize) {
        if self.low[node] != self.index[node] {
            return;
        }
        let mut component = BTreeSet::new();
        while let Some(member) = self.stack.pop() {
            self.on_stack[member] = false;
            component.insert(member);
            if member == node {
                break;
            }
        }
        if component.len() > 1 {
            self.found.push(component);
        }
    }
}
