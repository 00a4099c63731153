//! Timestamps of recent log writes. They are looked up only for slow or traced requests.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Instant,
};

/// Number of writes kept: 1 s of history at 1,000 fsyncs/s.
const KEPT_MAX: usize = 1024;

#[derive(Default)]
pub struct FsyncTimes(Mutex<VecDeque<Fsync>>);

struct Fsync {
    last_index: u64,
    began: Instant,
    ended: Instant,
}

impl FsyncTimes {
    /// Records a log write that started at `began`, has just completed, and contained the entries up to `last_index`.
    pub fn add(&self, last_index: u64, began: Instant) {
        let mut fsyncs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if fsyncs.len() == KEPT_MAX {
            fsyncs.pop_front();
        }
        let ended = Instant::now();
        fsyncs.push_back(Fsync {
            last_index,
            began,
            ended,
        });
    }

    /// Returns the start and end times of the log write that contained entry `index`, if that write is still recorded.
    pub fn of(&self, index: u64) -> Option<(Instant, Instant)> {
        let fsyncs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // If older writes were evicted, the entry may belong to one of them rather than to the oldest write kept.
        let at = fsyncs.iter().position(|sync| sync.last_index >= index)?;
        let is_known = at > 0 || fsyncs.len() < KEPT_MAX;
        is_known.then(|| (fsyncs[at].began, fsyncs[at].ended))
    }
}
