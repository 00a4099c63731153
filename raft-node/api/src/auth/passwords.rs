//! Password hashing with bcrypt, which by design takes about 50 ms of CPU. Hashing must not delay the store, whatever
//! clients send, and logins must make progress on a machine that is never idle.
//!
//! ```text
//! verify ----- cached? ----------------------------------------------> true
//!                 no -> per-user queue -> round-robin worker threads -> true or false
//! ```
//! Guesses at one user's password wait in that user's queue and delay no other login. The threads run at normal
//! priority, because the lowest priority starves when all cores are busy. They [throttle
//! themselves](Throttle) instead.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, PoisonError, RwLock},
    thread,
};

use aws_lc_rs::{hmac, rand::SystemRandom};
use bytes::Bytes;
use host::resources::priority::Throttle;
use proto::Error;
use tokio::sync::oneshot;

use super::fair_queues::FairQueues;
use crate::client_limits::Limit;
use crate::limits::PASSWORD_CACHE_ENTRIES_MAX;

/// Maximum password length. bcrypt ignores further bytes, so longer new passwords are rejected.
const BYTES_MAX: usize = 72;
const TOO_LONG: Error = Error::InvalidArgument("bcrypt: password length exceeds 72 bytes");

/// The error for a full password queue. The text deliberately differs from etcd's `too many requests`: etcd's Go client
/// permanently closes a watch if its login fails with an error text that the client recognizes.
pub const TOO_MANY: Error = Error::Unavailable("auth: too many password checks are queued, try again");

/// Name of the queue for hashing new passwords. Verification jobs use the user's stored hash as their queue name.
const NEW: Bytes = Bytes::new();
/// Name of the queue for the logins of unknown users.
const UNKNOWN: Bytes = Bytes::from_static(b"unknown");

/// Hashes and verifies passwords on dedicated threads.
pub struct Passwords {
    cost: u32,
    cache: Arc<VerifiedCache>,
    queues: Arc<FairQueues>,
}

/// Cache of verified passwords, so that repeated logins skip bcrypt. It stores HMAC digests, under a key that exists
/// only in this process.
struct VerifiedCache {
    key: hmac::Key,
    digests: RwLock<HashMap<Bytes, hmac::Tag>>,
}

impl Passwords {
    /// Starts the worker threads. They exit when this value is dropped.
    pub fn start(cost: u32) -> io::Result<Self> {
        let queues = Arc::<FairQueues>::default();
        let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
        for _ in 0..cores.div_ceil(2) {
            let queues = Arc::clone(&queues);
            thread::Builder::new()
                .name("passwords".to_owned())
                .spawn(move || work(&queues))?;
        }
        let no_randomness = || io::Error::other("cannot get random bytes from the operating system");
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).map_err(|_| no_randomness())?;
        let cache = Arc::new(VerifiedCache {
            key,
            digests: RwLock::default(),
        });
        Ok(Self { cost, cache, queues })
    }

    /// Hashes a new password.
    pub async fn hash(&self, password: String) -> Result<String, Error> {
        if password.len() > BYTES_MAX {
            return Err(TOO_LONG);
        }
        let cost = self.cost;
        self.run(NEW, move || hashed(password, cost)).await?
    }

    /// Returns whether `password` matches `hash`. If `hash` is `None`, returns `false` after the same amount of work.
    pub async fn verify(&self, password: String, hash: Option<Bytes>) -> Result<bool, Error> {
        // Truncate the password to the bytes that bcrypt reads, so that long queued passwords cannot exhaust memory.
        let password = password.as_bytes()[..password.len().min(BYTES_MAX)].to_vec();
        let Some(hash) = hash else {
            // Hashing takes as long as verifying, so response times do not reveal which users exist.
            let cost = self.cost;
            return self.run(UNKNOWN, move || hashed(password, cost)).await.map(|_| false);
        };
        if self.cache.has(&hash, &password) {
            return Ok(true);
        }
        // Run bcrypt even if the cache already shows that the password is wrong, so that guessing stays slow.
        let (cache, queue) = (Arc::clone(&self.cache), hash.clone());
        let compare = move || {
            // Another login of the same user may have filled the cache meanwhile.
            let is_valid = cache.has(&hash, &password) || matches(&password, &hash);
            if is_valid {
                cache.add(hash, &password);
            }
            is_valid
        };
        self.run(queue, compare).await
    }

    async fn run<T: Send + 'static>(&self, queue: Bytes, job: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            // Skip the work if the request was canceled.
            if !sender.is_closed() {
                drop(sender.send(job()));
            }
        };
        if !self.queues.push(queue, Box::new(job)) {
            Limit::LOGINS.record();
            return Err(TOO_MANY);
        }
        receiver.await.map_err(|_| Error::Stopped)
    }
}

impl Drop for Passwords {
    fn drop(&mut self) {
        self.queues.close();
    }
}

impl VerifiedCache {
    fn has(&self, hash: &Bytes, password: &[u8]) -> bool {
        let digests = self.digests.read().unwrap_or_else(PoisonError::into_inner);
        let digest = digests.get(hash);
        digest.is_some_and(|digest| hmac::verify(&self.key, password, digest.as_ref()).is_ok())
    }

    fn add(&self, hash: Bytes, password: &[u8]) {
        let mut digests = self.digests.write().unwrap_or_else(PoisonError::into_inner);
        if digests.len() >= PASSWORD_CACHE_ENTRIES_MAX {
            // Passwords that are still in use are cached again at the next login.
            digests.clear();
        }
        digests.insert(hash, hmac::sign(&self.key, password));
    }
}

fn hashed(password: impl AsRef<[u8]>, cost: u32) -> Result<String, Error> {
    bcrypt::hash(password, cost).map_err(|_| Error::Unknown("bcrypt: cannot hash the password"))
}

fn matches(password: &[u8], hash: &[u8]) -> bool {
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    bcrypt::verify(password, hash).unwrap_or(false)
}

fn work(queues: &FairQueues) {
    let mut pace = Throttle::default();
    while let Some(job) = queues.next() {
        pace.keep(job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::PASSWORDS_WAITING_MAX;

    #[tokio::test]
    async fn only_correct_password_is_accepted_and_full_login_queue_rejects_only_its_own_user() {
        let passwords = Passwords::start(4).unwrap();
        let hash = Bytes::from(passwords.hash("secret".to_owned()).await.unwrap());
        let verify = |password: &str, hash: &Bytes| passwords.verify(password.to_owned(), Some(hash.clone()));
        // The second round uses the cache.
        for _ in 0..2 {
            assert!(verify("secret", &hash).await.unwrap());
            assert!(!verify("Secret", &hash).await.unwrap());
        }
        assert!(!passwords.verify("secret".to_owned(), None).await.unwrap());
        assert!(!verify("", &Bytes::new()).await.unwrap());
        passwords.hash("x".repeat(72)).await.unwrap();
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(TOO_LONG));

        let slow = Bytes::from(hashed("slow", 12).unwrap());
        let attempts = (0..PASSWORDS_WAITING_MAX * 2).map(|_| verify("guess", &slow));
        let mut attempts: Vec<_> = attempts.map(Box::pin).collect();
        let mut refused = 0;
        for attempt in &mut attempts {
            let now = std::future::poll_fn(|cx| std::task::Poll::Ready(attempt.as_mut().poll(cx)));
            refused += usize::from(now.await == std::task::Poll::Ready(Err(TOO_MANY)));
        }
        assert!(refused >= PASSWORDS_WAITING_MAX / 2, "{refused}");
        // Other users have their own queues.
        let other = Bytes::from(hashed("other", 4).unwrap());
        assert!(verify("other", &other).await.unwrap());
        assert!(attempts.iter_mut().any(|attempt| {
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            attempt.as_mut().poll(&mut context).is_pending()
        }));
    }
}
