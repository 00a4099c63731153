//! Keeps background work from taking CPU time from requests, by a lower thread priority or by a throttle. No thread
//! raises its priority, because that needs `CAP_SYS_NICE`, which members run without.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;

use crate::limits::{PASSWORD_SLEEP_DEBT_MAX, PASSWORD_SLEEP_RATIO};

/// Lowers the calling thread's priority. Under contention, the thread gets about 10% of the CPU time of a normal
/// thread, so it still makes progress.
fn lower_priority() {
    let _ = rustix::process::setpriority_process(None, 10);
}

/// Runs `work` on a new low-priority thread.
pub fn run_low_priority<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    let run = move || {
        lower_priority();
        // The receiver may be gone.
        drop(done.send(work()));
    };
    thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(result)
}

/// A throttle for a thread that must respond quickly on a busy machine but must not hog a core. The thread keeps normal
/// priority and sleeps between jobs once it has taken too much CPU time from other threads.
///
/// ```text
///   idle machine    work work work work work      no contention, so no throttling
///   busy machine    work work .......... work ..........
/// ```
/// A thread at the lowest priority would starve instead on a machine that is never idle.
pub struct Throttle {
    /// Time at which the thread will have slept enough to make up for the CPU time that it took from other threads.
    even_at: Instant,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            even_at: Instant::now(),
        }
    }
}

impl Throttle {
    /// Runs `work`, then sleeps if the thread is over its budget.
    pub fn keep(&mut self, work: impl FnOnce()) {
        let (began, ran_before) = (Instant::now(), ran());
        work();
        let now = Instant::now();
        thread::sleep(self.rest(now, now - began, ran().saturating_sub(ran_before)));
    }

    /// Returns how long to sleep after a job. `took` is the job's wall time, and `ran` is its CPU time.
    fn rest(&mut self, now: Instant, took: Duration, ran: Duration) -> Duration {
        // A thread that never waited for a core has not delayed other threads.
        let taken = ran.min(took.saturating_sub(ran));
        self.even_at = self.even_at.max(now) + taken * PASSWORD_SLEEP_RATIO;
        (self.even_at - now).saturating_sub(PASSWORD_SLEEP_DEBT_MAX)
    }
}

/// Returns the calling thread's CPU time.
fn ran() -> Duration {
    let ran = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(ran).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_throttled_only_under_sustained_cpu_contention() {
        let (mut pace, began) = (Throttle::default(), Instant::now());
        let (login, waited) = (Duration::from_millis(50), Duration::from_millis(150));
        let mut now = began;
        for _ in 0..1000 {
            now += login;
            assert_eq!(pace.rest(now, login, login), Duration::ZERO, "on an idle machine");
        }
        let (mut logins, mut prompt) = (0, 0);
        let began = now;
        while now < began + Duration::from_mins(10) {
            now += waited;
            let rest = pace.rest(now, waited, login);
            prompt += u32::from(rest.is_zero());
            logins += 1;
            now += rest;
        }
        assert!(prompt >= 20, "{prompt} unthrottled logins");
        let share = login.as_secs_f64() * f64::from(logins) / (now - began).as_secs_f64();
        assert!((0.09..0.11).contains(&share), "{share} of a core");
    }
}
