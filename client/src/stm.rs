//! Atomic updates of several keys: software transactional memory, like `concurrency.STM` of etcd's Go client.
//!
//! ```text
//! read keys at one revision, and buffer the writes --> commit if no key that was read has changed
//!   ^                                                     |
//!   +------------------ conflict: back off ---------------+
//! ```

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use proto::{
    etcdserverpb::{ResponseHeader, TxnResponse, response_op::Response},
    mvccpb::KeyValue,
};

use crate::{
    Client, Compare, Error, IntoBytes, ServerError,
    repeat::{Contention, settle},
};

impl Client {
    /// Builds an atomic update of any number of keys. [`Stm::run`] executes it.
    ///
    /// ```no_run
    /// # async fn start(client: dipper_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = client.lock("locks/scheduler").await?;
    /// let start_job = client.stm().when(guard.is_owner()).run(|keys| async move {
    ///     let job = keys.get("jobs/next").await?.ok_or("no job is waiting")?;
    ///     keys.put("jobs/running", job.value);
    ///     keys.delete("jobs/next");
    ///     Ok::<_, Box<dyn std::error::Error>>(())
    /// });
    /// start_job.await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "update_many", alias = "try_update", alias = "transaction")]
    pub fn stm(&self) -> Stm<'_> {
        Stm {
            client: self,
            conditions: Vec::new(),
        }
    }
}

/// An atomic update of several keys, created by [`Client::stm`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before run()"]
pub struct Stm<'a> {
    client: &'a Client,
    conditions: Vec<Compare>,
}

/// The result of [`Stm::run`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Committed<T> {
    /// The value that the last run of the closure returned.
    pub value: T,
    /// The header of the commit. Its revision includes the writes.
    pub header: ResponseHeader,
}

impl Stm<'_> {
    /// Adds a condition that must hold at the commit, such as [`LockGuard::is_owner`](crate::LockGuard::is_owner).
    pub fn when(mut self, condition: Compare) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Runs `change`, and commits its writes in one transaction if no key that it has read has changed. Otherwise runs
    /// it again after a backoff, so it should have no other effects. The result is strictly serializable.
    ///
    /// The server's `--max-txn-ops`, 128 by default, limits the number of keys read and of keys written.
    ///
    /// # Errors
    ///
    /// If `change` fails, nothing is written and its error is returned. A false condition is not retried: see
    /// [`Error::is_failed_condition`]. Other errors are as for [`Client::update`], so a change is never applied twice.
    pub async fn run<T, E, F>(self, mut change: impl FnMut(StmKeys) -> F) -> Result<Committed<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let mut contention = Contention::new(self.client);
        loop {
            let keys = StmKeys {
                client: self.client.clone(),
                log: Arc::default(),
            };
            // The block ends the life of `E` before the next await, so that the future is `Send` even if `E` is not.
            let attempt = {
                let result = change(keys.clone()).await;
                let log = std::mem::take(&mut *keys.log());
                if log.is_compacted { None } else { Some((result?, log)) }
            };
            if let Some((value, log)) = attempt {
                let header = self.commit(&log).await?;
                if let Some(header) = header {
                    return Ok(Committed { value, header });
                }
            }
            contention.back_off().await?;
        }
    }

    /// Returns `None` after a conflict.
    async fn commit(&self, log: &Log) -> Result<Option<ResponseHeader>, Error> {
        let client = self.client;
        if log.writes.is_empty() && self.conditions.is_empty() && log.snapshot.is_some() {
            return Ok(log.snapshot);
        }
        let conditions = self.conditions.iter().cloned().fold(client.txn(), crate::Txn::when);
        let mut txn = conditions.clone();
        if let Some(condition) = self.conditions.first() {
            // The nested transaction tells a false condition from a conflict.
            txn = txn.or_else(conditions);
            if log.writes.is_empty() {
                // Without any operation, a member could evaluate the conditions on stale data.
                txn = txn.then(client.get(condition.key()).count_only());
            }
        }
        for (key, read) in &log.reads {
            txn = txn.when(Compare::mod_revision(key).equal(read.as_ref().map_or(0, |kv| kv.mod_revision)));
        }
        for (key, write) in &log.writes {
            txn = match write {
                Some(kv) => txn.then(client.put(key, &kv.value).lease(kv.lease)),
                None => txn.then_delete(key),
            };
        }
        let response = if log.writes.keys().any(|key| matches!(log.reads.get(key), Some(Some(_)))) {
            settle(|| txn.clone().send(), |response| response.succeeded).await?
        } else {
            txn.await?
        };
        if !response.succeeded && has_failed_condition(&response) {
            return Err(Error::failed_condition());
        }
        Ok(response.succeeded.then(|| response.header.unwrap_or_default()))
    }
}

fn has_failed_condition(response: &TxnResponse) -> bool {
    let mut responses = response.responses.iter();
    responses.any(|op| matches!(&op.response, Some(Response::ResponseTxn(conditions)) if !conditions.succeeded))
}

/// The store as one run of an [`Stm`]'s closure sees it. Writes after the end of that run are discarded.
#[derive(Clone)]
pub struct StmKeys {
    client: Client,
    log: Arc<Mutex<Log>>,
}

/// The reads and writes of one run. `None` is a key that was absent, or is to be deleted.
#[derive(Default)]
struct Log {
    /// The header of the first read. All reads are at its revision.
    snapshot: Option<ResponseHeader>,
    /// Whether that revision was compacted during the run, which counts as a conflict.
    is_compacted: bool,
    reads: BTreeMap<Bytes, Option<KeyValue>>,
    writes: BTreeMap<Bytes, Option<KeyValue>>,
}

impl Log {
    /// Returns the latest state of `key`, if this run has read or written it.
    fn latest(&self, key: &Bytes) -> Option<&Option<KeyValue>> {
        self.writes.get(key).or_else(|| self.reads.get(key))
    }
}

impl StmKeys {
    /// Returns `key` as it was at the first read of this run. If the run has written the key, the result has the new
    /// value and lease, but no new revision.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<KeyValue>, Error> {
        let key = key.into_shared();
        loop {
            let revision = {
                let log = self.log();
                if let Some(known) = log.latest(&key) {
                    return Ok(known.clone());
                }
                log.snapshot.map_or(0, |header| header.revision)
            };
            let response = self.client.get(&key).revision(revision).await;
            let mut log = self.log();
            log.is_compacted |= matches!(&response, Err(error) if error.row() == Some(&ServerError::Compacted));
            let mut response = response?;
            let header = response.header.unwrap_or_default();
            // A concurrent first read may have chosen another revision. This key is then read again.
            if revision != 0 || log.snapshot.get_or_insert(header).revision == header.revision {
                log.reads.insert(key.clone(), response.kvs.pop());
            }
        }
    }

    /// Sets `key` to `value` at the commit. A key that this run has read keeps its lease.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.write(key.into_shared(), value.into_shared(), None);
    }

    /// Like [`StmKeys::put`], but attaches the key to `lease`, or to none if that is 0.
    pub fn put_with_lease(&self, key: impl IntoBytes, value: impl IntoBytes, lease: i64) {
        self.write(key.into_shared(), value.into_shared(), Some(lease));
    }

    /// Deletes `key` at the commit.
    pub fn delete(&self, key: impl IntoBytes) {
        let key = key.into_shared();
        self.log().writes.insert(key, None);
    }

    fn write(&self, key: Bytes, value: Bytes, lease: Option<i64>) {
        let mut log = self.log();
        let old = log.latest(&key).cloned().flatten().unwrap_or_default();
        let new = KeyValue {
            key: key.clone(),
            value,
            lease: lease.unwrap_or(old.lease),
            ..old
        };
        log.writes.insert(key, Some(new));
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no code that holds this lock can panic")
    }
}

/// Omits the values, which may be secret.
impl fmt::Debug for StmKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StmKeys").finish_non_exhaustive()
    }
}
