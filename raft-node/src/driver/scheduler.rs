//! The loops of the Raft thread and the log thread.
//!
//! Only the log thread writes the log, so consensus never waits for a disk. The Raft thread runs the event loop and
//! sleeps between its iterations.
//!
//! Waking a thread costs as much as one iteration. A thread that has input for the sleeping Raft thread therefore runs
//! the iteration itself ([`InlineRunner`]). For example, a gRPC thread sends its own request to the peers, the peer
//! thread processes the responses, and the log thread processes the completion of its own write.
//!
//! The tests in `raft-node/handoff` run these hand-offs under many schedules.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use crate::{
    inbox::{Inbox, InlineRunner, WakePolicy},
    sync::Mutex,
};

/// The Raft event loop.
pub trait EventLoop {
    /// Runs one iteration, which passes its log tasks to the log thread. Returns false when the loop has ended.
    fn run_once(&mut self) -> bool;
}

/// An executor of log tasks.
pub trait Writer {
    type Task;

    /// Executes all tasks. Returns false if one of them ends the thread.
    fn execute(&mut self, tasks: Vec<Self::Task>) -> bool;

    /// Does the periodic work that is due, such as an update of the durable-index file (MARK). Returns the time until
    /// more is due.
    fn maintain(&mut self) -> Duration;
}

/// Runs the log thread.
pub fn run_log<W: Writer>(inbox: &Inbox<W::Task>, mut writer: W) {
    loop {
        let mut tasks = Vec::new();
        inbox.drain(&mut tasks, writer.maintain(), WakePolicy::NONE);
        if !writer.execute(tasks) {
            return;
        }
    }
}

/// Shares the event loop between the Raft thread and the threads that have input for it.
pub struct Scheduler<I, T> {
    inbox: Arc<Inbox<I>>,
    event_loop: Mutex<T>,
}

impl<I, T: EventLoop> Scheduler<I, T> {
    pub fn new(inbox: Arc<Inbox<I>>, event_loop: T) -> Self {
        Self {
            inbox,
            event_loop: Mutex::new(event_loop),
        }
    }

    /// Runs the Raft thread until the event loop has ended.
    pub fn run_raft(&self) {
        while self.run_once() {
            self.inbox.sleep();
        }
    }

    fn run_once(&self) -> bool {
        let mut event_loop = self.event_loop.lock().unwrap_or_else(PoisonError::into_inner);
        event_loop.run_once()
    }
}

impl<I: Send, T: EventLoop + Send> InlineRunner for Scheduler<I, T> {
    fn run_inline(&self) -> bool {
        let Ok(mut event_loop) = self.event_loop.try_lock() else {
            return false;
        };
        let is_running = event_loop.run_once();
        drop(event_loop);
        if !is_running {
            self.inbox.wake();
        }
        true
    }
}
