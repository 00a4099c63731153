//! Sends SIGKILL to the current process, a random time after it has passed a chosen point often enough.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    thread,
    time::Duration,
};

use kv::{RocksEngine, engine::Engine};
use rustix::process::{Signal, getpid, kill_process};

use crate::generation::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Entry,
    Flush,
    /// A key of the large delete was written, and its batch is incomplete.
    Delete,
    /// A step of a snapshot installation.
    Install,
    /// The start of a recovery.
    Open,
    /// A write of the rollback or of the replay.
    Recovery,
}

pub struct Trap {
    point: Point,
    passes_left: AtomicI64,
    delay: Duration,
    /// Whether the engine flushes at the point, as a full memtable may cause at any time.
    flushes: bool,
}

impl Trap {
    pub fn new(point: Point, passes: usize, is_exact: bool, random: &mut Random) -> Self {
        let delay_us_max = if is_exact { 1 } else { random.pick(&[300, 3000, 30_000]) };
        Self {
            point,
            passes_left: AtomicI64::new(passes as i64),
            delay: Duration::from_micros(random.below(delay_us_max) as u64),
            flushes: is_exact || random.one_in(2),
        }
    }

    pub fn pass(&self, point: Point, times: usize, engine: Option<&RocksEngine>) {
        let times = times as i64;
        if point != self.point || !(0..times).contains(&self.passes_left.fetch_sub(times, Ordering::Relaxed)) {
            return;
        }
        if let Some(engine) = engine.filter(|_| self.flushes) {
            engine.flush();
        }
        let delay = self.delay;
        if delay.is_zero() {
            kill();
        }
        thread::spawn(move || {
            thread::sleep(delay);
            kill();
        });
    }
}

pub fn kill() -> ! {
    kill_process(getpid(), Signal::KILL).unwrap();
    unreachable!("SIGKILL cannot be ignored");
}
