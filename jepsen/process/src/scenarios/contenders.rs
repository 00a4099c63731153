//! Clients that compete for locks and leaderships through the Lock and Election services.
//!
//! ```text
//!   grant a lease -> Lock or Campaign -> hold -> read the key -> Unlock or Resign -> revoke the lease
//!                      ^          |
//!                      +----------+  timeout or error: retry with the same lease on a random member
//! ```
//! Deadlines start short, so most calls time out, and the server's cleanup of those calls races with the retries. Each
//! acquisition uses a new lease, so a delayed Unlock cannot release a later acquisition. `checkers::promises::mutex`
//! checks the holds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use dipper_client::{Client, Error, ServerError, Writes};
use proto::{
    v3electionpb::{CampaignRequest, LeaderKey, ResignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use requests::Clock;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, transport::Channel};

use crate::{
    clients::{
        client::{Transport, connect, endpoint},
        plan::Plan,
    },
    os::{
        command::{Result, failed},
        tasks,
    },
};
use checkers::{promises::mutex::Hold, rng::Rng};
use messages::text;

/// Number of locks and elections that the clients compete for. Even-numbered queues use the Lock service, and
/// odd-numbered queues use the Election service.
const QUEUES: usize = 12;
const CLIENTS_PER_QUEUE: usize = 3;
/// Lease TTL. It is longer than any run, so that no lease expires.
const LEASE_TTL_S: i64 = 3600;
/// Minimum and maximum deadline of the first attempt. The deadline doubles with each retry, so that clients make
/// progress even on a slow machine.
const FIRST_DEADLINE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(150));
const DEADLINE_MAX: Duration = Duration::from_secs(1);
const HOLD_TIME: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Maximum time that a client may go without progress before the run fails.
const STUCK_AFTER: Duration = Duration::from_mins(1);

/// A handle to the running clients. Dropping the handle stops the clients.
pub struct Contenders {
    shared: Arc<Shared>,
    thread: Option<thread::JoinHandle<Result<Vec<Hold>>>>,
}

#[derive(Default)]
struct Shared {
    is_faulty: AtomicBool,
    is_stopping: AtomicBool,
    /// Number of locks and leaderships that were acquired on a retry instead of the first attempt.
    retried: AtomicU64,
}

impl Contenders {
    /// Starts the clients. Must be called from a thread in the clients' network namespace.
    pub fn start(plan: Plan, rng: Rng) -> Self {
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        let thread = tasks::spawn(async move || run(&plan, rng, &theirs).await);
        Self {
            shared,
            thread: Some(thread),
        }
    }

    /// Tells the clients whether a fault is active or the cluster is still recovering from one.
    pub fn set_faulty(&self, is_faulty: bool) {
        self.shared.is_faulty.store(is_faulty, Ordering::Relaxed);
    }

    /// Stops the clients after each has completed its current round. Returns all holds, and the number of holds that
    /// were acquired on a retry.
    pub fn finish(mut self) -> Result<(Vec<Hold>, u64)> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only this method takes the thread");
        let holds = tasks::join(thread, "a lock client")?;
        match self.shared.retried.load(Ordering::Relaxed) {
            0 => failed("no lock was acquired by a retry, so the run proves nothing"),
            retried => Ok((holds, retried)),
        }
    }
}

impl Drop for Contenders {
    fn drop(&mut self) {
        self.set_faulty(false);
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

async fn run(plan: &Plan, mut rng: Rng, shared: &Arc<Shared>) -> Result<Vec<Hold>> {
    let members: Vec<usize> = (0..plan.members).collect();
    let channels: Vec<Channel> = members.iter().map(|member| endpoint(*member).connect_lazy()).collect();
    let client = connect(
        &members,
        Writes::ToLeader,
        Transport::Calls,
        &plan.access,
        plan.call_deadline,
    )?;
    let mut tasks = Vec::new();
    for number in 0..QUEUES * CLIENTS_PER_QUEUE {
        let contender = Contender {
            queue: number % QUEUES,
            channels: channels.clone(),
            client: client.clone(),
            clock: plan.clock,
            rng: rng.fork(),
            shared: Arc::clone(shared),
        };
        tasks.push(tokio::task::spawn_local(contender.run()));
    }
    let mut holds = Vec::new();
    for task in tasks {
        holds.extend(task.await.unwrap_or_else(|_| failed("a lock client panicked"))?);
    }
    Ok(holds)
}

struct Contender {
    queue: usize,
    /// One channel per member, for the Lock and Election calls.
    channels: Vec<Channel>,
    /// The client for lease requests and reads.
    client: Client,
    clock: Clock,
    rng: Rng,
    shared: Arc<Shared>,
}

impl Contender {
    async fn run(mut self) -> Result<Vec<Hold>> {
        let mut holds = Vec::new();
        while !self.shared.is_stopping.load(Ordering::Relaxed) {
            let lease = retry(async || self.client.lease_grant(LEASE_TTL_S).await).await?.id;
            if let Some(held) = self.acquire(lease).await? {
                holds.push(self.hold(&held).await?);
                self.release(held).await;
            }
            // Revoking the lease also deletes any key left behind by a failed release or an abandoned call.
            retry(async || match self.client.lease_revoke(lease).await {
                Err(error) if error.row() == Some(&ServerError::LeaseNotFound) => Ok(()),
                revoked => revoked.map(drop),
            })
            .await?;
        }
        Ok(holds)
    }

    /// Acquires the lock or leadership, retrying until a call succeeds. Occasionally gives up at random and returns
    /// `None`.
    async fn acquire(&mut self, lease: i64) -> Result<Option<LeaderKey>> {
        let began = Instant::now();
        let mut deadline = self.rng.between(FIRST_DEADLINE.0, FIRST_DEADLINE.1);
        let mut is_retry = false;
        while began.elapsed() < STUCK_AFTER {
            if let Ok(Some(held)) = timeout(deadline, self.attempt(lease, deadline)).await {
                self.shared.retried.fetch_add(u64::from(is_retry), Ordering::Relaxed);
                return Ok(Some(held));
            }
            if !self.shared.is_stopping.load(Ordering::Relaxed) && self.rng.permille(30) {
                return Ok(None);
            }
            deadline = DEADLINE_MAX.min(deadline * 2);
            is_retry = true;
            sleep(self.rng.between(Duration::ZERO, RETRY_PAUSE)).await;
        }
        failed(format!("{} was not acquired within {STUCK_AFTER:?}", self.name()))
    }

    /// Makes one Lock or Campaign call. For a lock, the result's `rev` is the revision in the response header.
    async fn attempt(&mut self, lease: i64, deadline: Duration) -> Option<LeaderKey> {
        let channel = self.any_member();
        let name = self.name().into();
        // Half of the calls send their deadline to the server. For the other half, the server does not know the
        // deadline and the client cancels the call.
        let deadline = self.rng.permille(500).then_some(deadline);
        if self.is_lock() {
            let request = with_deadline(LockRequest { name, lease }, deadline);
            let response = LockClient::new(channel).lock(request).await.ok()?.into_inner();
            Some(LeaderKey {
                key: response.key,
                rev: response.header.map_or(0, |header| header.revision),
                ..LeaderKey::default()
            })
        } else {
            let value = lease.to_string().into();
            let request = with_deadline(CampaignRequest { name, lease, value }, deadline);
            let response = ElectionClient::new(channel).campaign(request).await.ok()?;
            response.into_inner().leader
        }
    }

    async fn hold(&mut self, held: &LeaderKey) -> Result<Hold> {
        let acquired = self.clock.now();
        // A paused or isolated member cleans up its abandoned calls only when the fault ends. Keep the lock until then,
        // so that the checker notices if the cleanup wrongly deletes this holder's key. Every third queue skips the
        // wait, so that some locks still change owners during faults.
        while !self.queue.is_multiple_of(3) && self.shared.is_faulty.load(Ordering::Relaxed) {
            sleep(HOLD_TIME.0).await;
        }
        sleep(self.rng.between(HOLD_TIME.0, HOLD_TIME.1)).await;
        let found = retry(async || self.client.get(held.key.clone()).await).await?;
        Ok(Hold {
            name: self.name(),
            key: text(&held.key),
            token: held.rev,
            acquired,
            releasing: self.clock.now(),
            key_existed: !found.kvs.is_empty(),
        })
    }

    /// Tries once to unlock or resign. The result does not matter, because the lease is revoked next.
    async fn release(&mut self, held: LeaderKey) {
        let channel = self.any_member();
        if self.is_lock() {
            let request = UnlockRequest { key: held.key };
            drop(timeout(DEADLINE_MAX, LockClient::new(channel).unlock(request)).await);
        } else {
            let request = ResignRequest { leader: Some(held) };
            drop(timeout(DEADLINE_MAX, ElectionClient::new(channel).resign(request)).await);
        }
    }

    fn any_member(&mut self) -> Channel {
        self.channels[self.rng.below(self.channels.len() as u64) as usize].clone()
    }

    fn is_lock(&self) -> bool {
        self.queue.is_multiple_of(2)
    }

    fn name(&self) -> String {
        format!("{}-{}", if self.is_lock() { "mutex" } else { "election" }, self.queue)
    }
}

fn with_deadline<T>(message: T, deadline: Option<Duration>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(deadline) = deadline {
        request.set_timeout(deadline);
    }
    request
}

/// Repeats a request that faults may interrupt, until it succeeds.
async fn retry<T>(request: impl AsyncFn() -> std::result::Result<T, Error>) -> Result<T> {
    let began = Instant::now();
    loop {
        match request().await {
            Ok(response) => return Ok(response),
            Err(error) if began.elapsed() > STUCK_AFTER => {
                return failed(format!("a lock client's request failed for {STUCK_AFTER:?}: {error}"));
            }
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}
