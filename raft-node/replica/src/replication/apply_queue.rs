//! Tracks the entries that were passed to the apply thread and are not applied yet.

use std::collections::VecDeque;

use bytes::Bytes;
use kv::LogEntry;

/// A mirror of the apply thread's queue.
pub struct ApplyQueue {
    handed_out: u64,
    /// Index and payload of each entry. The payload buffers are shared with the apply thread's queue.
    entries: VecDeque<(u64, Bytes)>,
    bytes: usize,
    bytes_max: usize,
}

impl ApplyQueue {
    pub fn new(applied: u64, bytes_max: usize) -> Self {
        Self {
            handed_out: applied,
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max,
        }
    }

    pub fn push(&mut self, entry: &LogEntry) {
        assert_eq!(entry.index, self.handed_out + 1, "committed entries have a gap");
        self.handed_out = entry.index;
        self.bytes += entry.data.len();
        self.entries.push_back((entry.index, entry.data.clone()));
    }

    /// Records that a snapshot takes the place of the entries up to `index`.
    pub fn skip_to(&mut self, index: u64) {
        self.handed_out = index;
    }

    /// Removes the entries up to and including `index`.
    pub fn applied(&mut self, index: u64) {
        while self.entries.front().is_some_and(|(own, _)| *own <= index) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, data)| data.len());
        }
    }

    /// Returns the last index that was passed to the apply thread.
    pub fn handed_out(&self) -> u64 {
        self.handed_out
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Returns the index and payload of each entry after `index`.
    pub fn after(&self, index: u64) -> impl Iterator<Item = &(u64, Bytes)> {
        let first = self.entries.partition_point(|(own, _)| *own <= index);
        self.entries.range(first..)
    }
}
