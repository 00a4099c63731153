//! Network delay through NFQUEUE: the kernel passes packets to a thread, which releases them later.
//!
//! This works on kernels without netem. A queue belongs to a network namespace, so a delay affects only the packets
//! that one namespace receives or forwards. Jitter reorders packets. Packet loss is in `network`.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use nfq::{Message, Queue, Verdict};

use crate::os::{
    command::{Error, Result, failed, need, run},
    network::inside,
};
use checkers::rng::Rng;

/// Interval at which the queue is polled, which is also the maximum unintended delay. Polling is needed because the
/// NFQUEUE crate cannot wait with a timeout.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// Capacity of the kernel's queue. Further packets are dropped, as on a saturated link.
const PACKETS_MAX: u32 = 8192;

/// An active network delay. Dropping this value ends the delay.
#[derive(Debug)]
pub struct Delay {
    namespace: String,
    rules: Vec<String>,
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<()>>,
}

struct DelayedPacket {
    due: Instant,
    message: Message,
}

impl Delay {
    /// Delays every packet that arrives in `namespace` by `time` plus up to `jitter`.
    pub fn begin(namespace: &str, time: Duration, jitter: Duration) -> Result<Self> {
        let mut rng = Rng::new(1);
        let rules = vec!["INPUT -s 10.99.0.0/24".to_owned()];
        Self::per_packet(namespace, rules, move |_| Some(rng.between(time, time + jitter)))
    }

    /// Passes every IP packet that matches one of `rules` to `delay_of`, which returns its delay, or `None` to drop it.
    /// A rule is an iptables chain followed by its matches.
    pub fn per_packet(
        namespace: &str,
        rules: Vec<String>,
        delay_of: impl FnMut(&[u8]) -> Option<Duration> + Send + 'static,
    ) -> Result<Self> {
        need(&["iptables-legacy"])?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (ready, is_ready) = std::sync::mpsc::sync_channel(1);
        let thread = inside(namespace, move || {
            match open() {
                Ok(queue) => {
                    // The send cannot fail, because the calling thread waits on the receiver below.
                    let _ = ready.send(Ok(()));
                    hold_back(queue, delay_of, &stopped);
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        })?;
        match is_ready.recv() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(Error::Skipped(format!("no NFQUEUE here: {error}"))),
            Err(_) => return failed("the thread that delays packets is gone"),
        }
        let delay = Self {
            namespace: namespace.to_owned(),
            rules,
            stop,
            thread: Some(thread),
        };
        // Add the iptables rules only after the queue is open, because a queue without a reader blocks all traffic.
        delay.change_rules("--append")?;
        Ok(delay)
    }

    fn change_rules(&self, action: &str) -> Result<()> {
        for rule in &self.rules {
            // All namespaces share one iptables lock.
            run(&format!(
                "ip netns exec {} iptables-legacy --wait {action} {rule} -j NFQUEUE --queue-num 0",
                self.namespace
            ))?;
        }
        Ok(())
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        // Ignore errors, because the namespace and its rules may already have been removed.
        let _ = self.change_rules("--delete");
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // Ignore a panic in the thread. Such a panic blocks the member's traffic, so the run detects it anyway.
            let _ = thread.join();
        }
    }
}

fn open() -> io::Result<Queue> {
    let mut queue = Queue::open()?;
    queue.bind(0)?;
    queue.set_queue_max_len(0, PACKETS_MAX)?;
    queue.set_nonblocking(true);
    Ok(queue)
}

fn hold_back(mut queue: Queue, mut delay_of: impl FnMut(&[u8]) -> Option<Duration>, stop: &AtomicBool) {
    let mut held: BinaryHeap<Reverse<DelayedPacket>> = BinaryHeap::new();
    loop {
        while let Ok(mut message) = queue.recv() {
            let delay = delay_of(message.get_payload());
            message.set_verdict(delay.map_or(Verdict::Drop, |_| Verdict::Accept));
            held.push(Reverse(DelayedPacket {
                due: Instant::now() + delay.unwrap_or_default(),
                message,
            }));
        }
        let is_over = stop.load(Ordering::Relaxed);
        while held
            .peek()
            .is_some_and(|Reverse(late)| is_over || late.due <= Instant::now())
        {
            let Some(Reverse(DelayedPacket { message, .. })) = held.pop() else {
                break;
            };
            // A packet that cannot be released counts as ordinary packet loss.
            let _ = queue.verdict(message);
        }
        if is_over {
            return;
        }
        let until_due = |Reverse(next): &Reverse<DelayedPacket>| next.due.saturating_duration_since(Instant::now());
        thread::sleep(held.peek().map_or(POLL_INTERVAL, until_due).min(POLL_INTERVAL));
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for DelayedPacket {}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.due.cmp(&other.due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::{
        footprint::Footprint,
        network::{Network, Node},
    };

    #[test]
    #[ignore = "make test-faults, alone: needs root, and asserts latency"]
    fn delay_applies_in_both_directions_until_dropped() {
        let footprint = Footprint::begin().unwrap();
        let network = Network::new(&footprint, 2).unwrap();
        let time = Duration::from_millis(20);
        let namespaces = (0..2).map(|member| network.namespace(Node::Member(member)));
        let delays: Vec<Delay> = namespaces.map(|each| Delay::begin(each, time, time).unwrap()).collect();
        let late = network.round_trip_ms(Node::Member(0), 1).unwrap();
        drop(delays);
        let prompt = network.round_trip_ms(Node::Member(0), 1).unwrap();
        assert!((40.0..120.0).contains(&late), "a round trip took {late} ms");
        assert!(prompt < 10.0, "a round trip without a delay took {prompt} ms");
    }
}
