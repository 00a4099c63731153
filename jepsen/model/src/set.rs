//! A set of host numbers or member IDs, all of which are below 64.

use std::fmt;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Set(pub u64);

impl Set {
    pub fn of(item: usize) -> Self {
        Self(1 << item)
    }

    pub fn has(self, item: usize) -> bool {
        self.0 >> item & 1 == 1
    }

    pub fn put(&mut self, item: usize, is_present: bool) {
        self.0 = self.0 & !(1 << item) | u64::from(is_present) << item;
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl Iterator<Item = usize> + Clone {
        let rests = std::iter::successors(Some(self.0), |rest| Some(rest & rest.wrapping_sub(1)));
        rests
            .take_while(|rest| *rest != 0)
            .map(|rest| rest.trailing_zeros() as usize)
    }

    /// Returns every subset except the empty one. The items must be host numbers.
    pub fn subsets(self) -> impl Iterator<Item = Self> {
        (1..=self.0).filter(move |bits| bits & !self.0 == 0).map(Self)
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(items: I) -> Self {
        Self(items.into_iter().fold(0, |bits, item| bits | 1 << item))
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
