//! Keys that exist for as long as their process runs. See `registrar` for the task that restores them.

mod registrar;

use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{timeout, timeout_at},
};

pub use self::registrar::RegistrationState;
use self::registrar::{Entries, Entry, Registrar, generation_of, key_not_found};
use crate::{
    Client, Error, IntoBytes,
    lease::lease_not_found,
    repeat::{Patience, is_transient},
};

const DEFAULT_TTL_SECONDS: i64 = 10;

impl Client {
    /// Builds a registration, which keeps `key` in the store while this process runs. Await it to write the key and
    /// get a [`Registration`].
    ///
    /// The key should be unique to this process. The client needs permission to read and write it.
    pub fn register(&self, key: impl IntoBytes, value: impl IntoBytes) -> Register<'_> {
        let register = Register {
            client: self,
            entries: Entries::new(),
            ttl_seconds: DEFAULT_TTL_SECONDS,
            patience: Patience::CallDeadline,
        };
        register.and(key, value)
    }
}

/// A registration request, created by [`Client::register`]. Await it or call [`Register::start`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or start()"]
pub struct Register<'a> {
    client: &'a Client,
    entries: Entries,
    ttl_seconds: i64,
    patience: Patience,
}

impl Register<'_> {
    /// Adds another key. All keys share one lease, and are written in one transaction.
    pub fn and(mut self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        let value = value.into_shared();
        self.entries.insert(key.into_shared(), Entry { value, generation: 1 });
        self
    }

    /// Sets the TTL of the lease. If the process crashes, its keys are deleted within this time. Default 10 s.
    pub fn ttl(mut self, seconds: i64) -> Self {
        self.ttl_seconds = seconds;
        self
    }

    /// Makes [`Register::start`] outlast any outage, instead of failing at the call deadline. Errors that waiting
    /// cannot fix, such as a denied permission, are still returned.
    pub fn wait_for_ready(mut self) -> Self {
        self.patience = Patience::Unlimited;
        self
    }

    /// Writes the keys and starts keeping them alive. This outlasts a failover, up to the call deadline. Later failures
    /// are retried without a limit.
    ///
    /// After an error, or if the future is dropped, a background task removes any keys that were written.
    pub async fn start(self) -> Result<Registration, Error> {
        self.patience.retry(|| self.try_start()).await
    }

    async fn try_start(&self) -> Result<Registration, Error> {
        let deadline = self.client.transport.deadline();
        let lease_id = self.client.grant_with_retries(self.ttl_seconds).await?.id;
        let entries = watch::Sender::new(self.entries.clone());
        let registrar = Registrar {
            client: self.client.clone(),
            entries: entries.subscribe(),
            ttl_seconds: self.ttl_seconds,
            lease_id: Some(lease_id),
            state: watch::Sender::new(RegistrationState::Restoring(lease_not_found())),
            written: watch::Sender::new(0),
        };
        let (deregister, deregistered) = oneshot::channel();
        let mut registration = Registration {
            client: self.client.clone(),
            entries,
            written: registrar.written.subscribe(),
            state: registrar.state.subscribe(),
            deregister,
            task: tokio::spawn(registrar.run(deregistered)),
        };
        let mut last_error = None;
        while let Ok(state) = timeout_at(deadline, registration.changed()).await {
            match state.ok_or_else(Error::runtime_gone)? {
                RegistrationState::Restoring(error) if is_transient(&error) => last_error = Some(error),
                RegistrationState::Restoring(error) => return Err(error),
                RegistrationState::Registered { .. } | RegistrationState::Superseded => return Ok(registration),
            }
        }
        Err(last_error.unwrap_or_else(|| self.client.transport.deadline_error(None)))
    }
}

/// Keys that a background task keeps in the store, created by [`Client::register`].
///
/// The task writes the keys again after their lease has expired, one of them was deleted, or the cluster was restored
/// from a backup. Use [`Registration::set_value`] to change a value. A plain put detaches the key from the lease: the
/// task then attaches it again, and keeps that value only until it next has to restore the key.
///
/// Dropping the registration removes its keys in the background. If that fails, they expire with their lease. Only
/// [`Registration::deregister`] also removes a key that is detached at that moment.
#[derive(Debug)]
#[must_use = "the keys are removed when the registration is dropped"]
pub struct Registration {
    client: Client,
    entries: watch::Sender<Entries>,
    written: watch::Receiver<u64>,
    state: watch::Receiver<RegistrationState>,
    /// Dropping it also stops the task.
    deregister: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

impl Registration {
    /// Returns the current state. Once the task's runtime has shut down, that is always
    /// [`RegistrationState::Restoring`], and the keys expire with their lease.
    pub fn state(&self) -> RegistrationState {
        match self.state.has_changed() {
            Ok(_) => self.state.borrow().clone(),
            Err(_) => RegistrationState::Restoring(Error::runtime_gone()),
        }
    }

    /// Waits for a new state, and returns the latest. Returns `None` only if the task's runtime has shut down. This is
    /// cancel safe.
    pub async fn changed(&mut self) -> Option<RegistrationState> {
        self.state.changed().await.ok()?;
        Some(self.state.borrow_and_update().clone())
    }

    /// Changes the value of a registered key without a gap, and waits until it is in the store.
    ///
    /// # Errors
    ///
    /// Fails with [`ServerError::KeyNotFound`](crate::ServerError::KeyNotFound) if `key` is not part of this
    /// registration. Fails with [`Error::UnknownOutcome`] at the call deadline, but the task still writes the value as
    /// soon as it can.
    pub async fn set_value(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<(), Error> {
        let (key, value) = (key.into_shared(), value.into_shared());
        if !self.entries.borrow().contains_key(&key) {
            return Err(key_not_found());
        }
        let mut generation = 0;
        self.entries.send_modify(|entries| {
            generation = generation_of(entries) + 1;
            entries.insert(key, Entry { value, generation });
        });
        let mut written = self.written.clone();
        let written = written.wait_for(|written| *written >= generation);
        if let Ok(written) = timeout(self.client.deadline(), written).await {
            return written.map(drop).map_err(|_| Error::runtime_gone());
        }
        let cause = match self.state() {
            RegistrationState::Restoring(error) => error.to_string(),
            _ => Error::timeout(self.client.deadline()).to_string(),
        };
        Err(Error::UnknownOutcome { cause })
    }

    /// Removes the keys, except those that another lease has taken over, and waits for that.
    pub async fn deregister(self) -> Result<(), Error> {
        // If the task is gone, awaiting it fails too.
        let _ = self.deregister.send(());
        self.task.await.map_err(|_| Error::runtime_gone())?
    }
}
