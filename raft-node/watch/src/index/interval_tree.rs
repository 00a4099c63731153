//! An interval tree that maps key ranges to values and finds all ranges containing a key in O(log n + matches). The
//! tree is a treap ordered by (from, to), in which each node stores the largest range end in its subtree.
//!
//! Simpler structures do not scale to 10,000 watches on nested ranges. A list would be scanned in full for each event,
//! and a map of disjoint segments would copy each watch into many segments.
//!
//! Equal ranges share one entry, because many watches use the same prefix. Empty ranges must not be inserted.

// `Subtree` is an `Option` alias that mutating and read-only traversals both take by reference.
#![allow(clippy::ref_option)]

use bytes::Bytes;
use proto::KeyRange;
use std::cmp::Ordering;

/// A map from key ranges to values.
pub struct IntervalTree<T> {
    root: Subtree<T>,
    /// Number of inserts so far. Its hash is the priority of a new node, which balances the tree for any insertion
    /// order without a random number generator.
    counter: u64,
}

type Subtree<T> = Option<Box<Node<T>>>;

struct Node<T> {
    from: Bytes,
    /// The exclusive end of the range. `None` means unbounded.
    to: Option<Bytes>,
    /// The largest `to` in this subtree.
    max_end: Option<Bytes>,
    priority: u64,
    value: T,
    left: Subtree<T>,
    right: Subtree<T>,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> Self {
        Self { root: None, counter: 0 }
    }
}

impl<T: Default> IntervalTree<T> {
    /// Returns the value for exactly this range, inserting the default if it is absent.
    pub fn entry(&mut self, range: &KeyRange) -> &mut T {
        let (from, to) = (range.from().clone(), range.to());
        if find(&self.root, &from, to.as_ref()).is_none() {
            self.counter += 1;
            let max_end = to.clone();
            let (left, right, priority) = (None, None, mix(self.counter));
            let value = T::default();
            insert(
                &mut self.root,
                Box::new(Node {
                    from: from.clone(),
                    to: to.clone(),
                    max_end,
                    priority,
                    value,
                    left,
                    right,
                }),
            );
        }
        find_mut(&mut self.root, &from, to.as_ref()).expect("it was found or inserted above")
    }

    /// Removes the entry for exactly this range.
    pub fn remove(&mut self, range: &KeyRange) {
        remove(&mut self.root, range.from(), range.to().as_ref());
    }

    /// Calls `found` with the value of each range that contains `key`.
    pub fn containing<'a>(&'a self, key: &[u8], found: &mut impl FnMut(&'a T)) {
        containing(&self.root, key, found);
    }

    /// Calls `found` with every value.
    pub fn each<'a>(&'a self, found: &mut impl FnMut(&'a T)) {
        each(&self.root, found);
    }
}

fn containing<'a, T>(subtree: &'a Subtree<T>, key: &[u8], found: &mut impl FnMut(&'a T)) {
    let Some(node) = subtree else { return };
    if node.max_end.as_ref().is_some_and(|end| end.as_ref() <= key) {
        return;
    }
    containing(&node.left, key, found);
    if node.from.as_ref() <= key {
        if node.to.as_ref().is_none_or(|end| key < end.as_ref()) {
            found(&node.value);
        }
        containing(&node.right, key, found);
    }
}

fn each<'a, T>(subtree: &'a Subtree<T>, found: &mut impl FnMut(&'a T)) {
    if let Some(node) = subtree {
        each(&node.left, found);
        found(&node.value);
        each(&node.right, found);
    }
}

/// Compares range ends. An unbounded end is greater than any other.
fn compare_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

impl<T> Node<T> {
    fn compare(&self, from: &Bytes, to: Option<&Bytes>) -> Ordering {
        from.cmp(&self.from).then_with(|| compare_ends(to, self.to.as_ref()))
    }

    fn update(&mut self) {
        let below = [&self.left, &self.right]
            .into_iter()
            .flatten()
            .map(|child| child.max_end.as_ref());
        self.max_end = below
            .chain([self.to.as_ref()])
            .max_by(|a, b| compare_ends(*a, *b))
            .expect("the node's own end is always there")
            .cloned();
    }
}

fn find<'a, T>(mut subtree: &'a Subtree<T>, from: &Bytes, to: Option<&Bytes>) -> Option<&'a T> {
    while let Some(node) = subtree {
        subtree = match node.compare(from, to) {
            Ordering::Equal => return Some(&node.value),
            Ordering::Less => &node.left,
            Ordering::Greater => &node.right,
        };
    }
    None
}

fn find_mut<'a, T>(mut subtree: &'a mut Subtree<T>, from: &Bytes, to: Option<&Bytes>) -> Option<&'a mut T> {
    while let Some(node) = subtree {
        subtree = match node.compare(from, to) {
            Ordering::Equal => return Some(&mut node.value),
            Ordering::Less => &mut node.left,
            Ordering::Greater => &mut node.right,
        };
    }
    None
}

fn insert<T>(subtree: &mut Subtree<T>, mut new: Box<Node<T>>) {
    match subtree {
        Some(node) if node.priority >= new.priority => {
            let side = match node.compare(&new.from, new.to.as_ref()) {
                Ordering::Less => &mut node.left,
                _ => &mut node.right,
            };
            insert(side, new);
            node.update();
        }
        _ => {
            (new.left, new.right) = split(subtree.take(), &new.from, new.to.as_ref());
            new.update();
            *subtree = Some(new);
        }
    }
}

fn split<T>(subtree: Subtree<T>, from: &Bytes, to: Option<&Bytes>) -> (Subtree<T>, Subtree<T>) {
    let Some(mut node) = subtree else { return (None, None) };
    if node.compare(from, to) == Ordering::Less {
        let (before, after) = split(node.left.take(), from, to);
        node.left = after;
        node.update();
        (before, Some(node))
    } else {
        let (before, after) = split(node.right.take(), from, to);
        node.right = before;
        node.update();
        (Some(node), after)
    }
}

fn remove<T>(subtree: &mut Subtree<T>, from: &Bytes, to: Option<&Bytes>) {
    let Some(node) = subtree else { return };
    match node.compare(from, to) {
        Ordering::Less => remove(&mut node.left, from, to),
        Ordering::Greater => remove(&mut node.right, from, to),
        Ordering::Equal => {
            *subtree = merge(node.left.take(), node.right.take());
            return;
        }
    }
    node.update();
}

fn merge<T>(left: Subtree<T>, right: Subtree<T>) -> Subtree<T> {
    match (left, right) {
        (None, other) | (other, None) => other,
        (Some(mut left), Some(right)) if left.priority >= right.priority => {
            left.right = merge(left.right.take(), Some(right));
            left.update();
            Some(left)
        }
        (left, Some(mut right)) => {
            right.left = merge(left, right.left.take());
            right.update();
            Some(right)
        }
    }
}

/// Hashes `counter` with the splitmix64 finalizer.
fn mix(counter: u64) -> u64 {
    let mut z = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = prop::collection::vec(0..4u8, 0..3);
        (key.clone(), key)
            .prop_map(|(from, to)| KeyRange::new(from.into(), to.into()))
            .prop_filter("empty and single-key ranges are never inserted", |range| {
                !range.is_empty() && !matches!(range, KeyRange::Key(_))
            })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn lookups_match_a_linear_scan(steps in prop::collection::vec((any::<bool>(), range()), 0..120)) {
            let mut intervals: IntervalTree<Option<KeyRange>> = IntervalTree::default();
            let mut list = BTreeSet::new();
            for (put, range) in steps {
                if put {
                    *intervals.entry(&range) = Some(range.clone());
                    list.insert(range);
                } else {
                    intervals.remove(&range);
                    list.remove(&range);
                }
                for key in [&[][..], &[0], &[1], &[1, 2], &[2, 0], &[3], &[3, 3, 3]] {
                    let mut found = BTreeSet::new();
                    intervals.containing(key, &mut |range| {
                        found.insert(range.clone().expect("each entry was filled"));
                    });
                    let expected: BTreeSet<_> = list.iter().filter(|range| range.contains(key)).cloned().collect();
                    prop_assert_eq!(found, expected);
                }
            }
        }
    }

    #[test]
    fn tree_stays_balanced_with_sorted_inserts() {
        fn depth<T>(subtree: &Subtree<T>) -> usize {
            subtree
                .as_ref()
                .map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
        }
        let mut intervals: IntervalTree<()> = IntervalTree::default();
        for i in 0..10_000u32 {
            intervals.entry(&KeyRange::From(Bytes::copy_from_slice(&i.to_be_bytes())));
        }
        assert!(depth(&intervals.root) < 50, "depth {}", depth(&intervals.root));
    }
}
