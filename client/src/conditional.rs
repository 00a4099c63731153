//! Conditional writes of one key: create-if-absent, compare-and-swap and read-modify-write.

use proto::{etcdserverpb::response_op::Response, mvccpb::KeyValue};

use crate::{
    Client, Compare, Error, IntoBytes, Put,
    repeat::{Contention, settle},
};

/// The result of a conditional put, such as [`Put::if_absent`].
#[derive(Clone, Debug, PartialEq)]
#[must_use = "the key may not have been written"]
pub enum Swap {
    /// The condition held. Contains the key as it was written.
    Written(KeyValue),
    /// Nothing was written. Contains the current key, if it exists.
    Conflict(Option<KeyValue>),
}

impl Swap {
    /// Returns whether the condition held.
    pub fn is_written(&self) -> bool {
        matches!(self, Self::Written(_))
    }
}

impl Put<'_> {
    /// Creates the key, unless it exists. Errors are as for [`Put::send`].
    #[doc(alias = "create")]
    pub async fn if_absent(self) -> Result<Swap, Error> {
        self.if_revision(0).await
    }

    /// Writes the key if it was last modified at `mod_revision`. Errors are as for [`Put::send`].
    pub async fn if_revision(self, mod_revision: i64) -> Result<Swap, Error> {
        let condition = Compare::mod_revision(self.request.key.clone()).equal(mod_revision);
        self.send_if(condition).await
    }

    /// Writes the key if it has the value `expected`. Errors are as for [`Put::send`].
    #[doc(alias = "compare_and_swap", alias = "cas")]
    pub async fn if_value(self, expected: impl IntoBytes) -> Result<Swap, Error> {
        let condition = Compare::value(self.request.key.clone()).equal(expected.into_shared());
        self.send_if(condition).await
    }

    async fn send_if(self, condition: Compare) -> Result<Swap, Error> {
        let get = self.client.get(self.request.key.clone());
        let txn = self.client.txn().when(condition).then(self);
        let mut response = txn.then(get.clone()).or_else(get).await?;
        let current = match response.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        };
        Ok(if response.succeeded {
            Swap::Written(current.unwrap_or_default())
        } else {
            Swap::Conflict(current)
        })
    }
}

impl Client {
    /// Atomically replaces the value of `key` with one computed from it, and returns the key as it is afterwards.
    ///
    /// `change` gets the current value, if any, and returns the new one, or `None` to write nothing. It runs again,
    /// after a backoff, whenever another client changes the key first. The key keeps its lease.
    ///
    /// Use [`Client::stm`] for a change that can fail, deletes the key, involves several keys or requires a lock.
    ///
    /// # Errors
    ///
    /// A change is never applied twice. If a response is lost and the client cannot prove what happened, this fails
    /// with [`Error::UnknownOutcome`]. After any other error, nothing was written, except that etcd can apply the write
    /// that exceeds its quota. Conflicts that last beyond the call deadline cause [`Error::Timeout`].
    pub async fn update<T: IntoBytes>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<&[u8]>) -> Option<T>,
    ) -> Result<Option<KeyValue>, Error> {
        let key = key.into_shared();
        let mut contention = Contention::new(self);
        loop {
            let current = self.get(&key).await?.kvs.pop();
            let Some(value) = change(current.as_ref().map(|kv| &kv.value[..])) else {
                return Ok(current);
            };
            let current = current.unwrap_or_default();
            let put = self.put(&key, value).lease(current.lease);
            let write = || put.clone().if_revision(current.mod_revision);
            let swap = match current.mod_revision {
                0 => write().await?,
                _ => settle(write, Swap::is_written).await?,
            };
            match swap {
                Swap::Written(written) => return Ok(Some(written)),
                Swap::Conflict(_) => contention.back_off().await?,
            }
        }
    }
}
