//! Finds the change objects that exist and have their full size, from a listing and a few reads.
//!
//! Each object records the total size of those before it. Two objects therefore vouch for the sizes between them, and a
//! binary search finds a truncated one.

use crate::{
    Error, Timeline,
    timeline::{Listed, if_intact},
};

/// The numbers of the objects that are neither missing nor truncated, in ascending order.
pub struct WholeObjects(Vec<u64>);

impl WholeObjects {
    /// Returns the first number from `from` on that has no whole object.
    pub fn first_missing(&self, from: u64) -> u64 {
        let later = &self.0[self.0.partition_point(|number| *number < from)..];
        let (mut low, mut high) = (0, later.len());
        while low < high {
            let middle = low.midpoint(high);
            if later[middle] == from + middle as u64 {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        from + low as u64
    }

    pub fn has_any_from(&self, from: u64) -> bool {
        self.0.last().is_some_and(|last| *last >= from)
    }
}

impl Timeline {
    /// Checks the objects from the number `from` on.
    pub(crate) async fn whole_objects(&self, from: u64) -> Result<WholeObjects, Error> {
        let listed = self.list_from(from).await?;
        let mut whole = Vec::with_capacity(listed.len());
        let mut next = from;
        for run in listed.chunk_by(|earlier, later| earlier.number + 1 == later.number) {
            // The listing of a directory can miss a file that is created meanwhile, and show a later one.
            while next < run[0].number && if_intact(self.read(next).await)?.is_some() {
                whole.push(next);
                next += 1;
            }
            let damaged = self.find_truncated(run).await?;
            let numbers = run.iter().map(|object| object.number);
            whole.extend(numbers.filter(|number| damaged.binary_search(number).is_err()));
            next = run[0].number + run.len() as u64;
        }
        Ok(WholeObjects(whole))
    }

    /// Returns the sorted numbers of the truncated objects in `run`, which has consecutive numbers. Any other damaged
    /// object that the search reads is among them.
    async fn find_truncated(&self, run: &[Listed]) -> Result<Vec<u64>, Error> {
        let (mut damaged, mut unchecked) = (Vec::new(), vec![run]);
        while let Some(part) = unchecked.pop() {
            let (Some((first, after_first)), Some((last, before_last))) = (part.split_first(), part.split_last())
            else {
                continue;
            };
            let Some(first) = if_intact(self.read(first.number).await)? else {
                damaged.push(first.number);
                unchecked.push(after_first);
                continue;
            };
            let Some(last) = if_intact(self.read(last.number).await)? else {
                damaged.push(last.number);
                unchecked.push(before_last);
                continue;
            };
            let bytes: u64 = before_last.iter().map(|object| object.bytes).sum();
            let is_checked = match (first.piece.state, last.piece.state) {
                (Some(first), Some(last)) => last.bytes_before.checked_sub(first.bytes_before) == Some(bytes),
                // The first archive format records no sizes.
                (None, None) => true,
                _ => false,
            };
            if !is_checked && part.len() > 2 {
                let (lower, upper) = part.split_at(part.len() / 2);
                unchecked.extend([lower, upper]);
            }
        }
        damaged.sort_unstable();
        Ok(damaged)
    }
}
