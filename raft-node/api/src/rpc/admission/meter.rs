//! Charges a response while it is built, because its size is not known in advance.
//!
//! A read that is refused memory drops what it has built, waits for twice as much, and starts again. It thus holds
//! nothing while it waits, and needs only a few attempts.

use kv::Reserve;
use proto::Error;
use tokio::time::Instant;

use super::{Account, Claim, Kind, Priority};
use crate::client_limits::Limit;

/// The memory of a read across its attempts.
pub(crate) struct Meter {
    claim: Claim,
    /// The size at which the last attempt was refused, or 0.
    refused_bytes: usize,
}

impl Meter {
    pub fn new(account: Account) -> Self {
        Self {
            claim: Claim::new(account, Kind::Responses),
            refused_bytes: 0,
        }
    }

    pub fn account(&self) -> &Account {
        self.claim.account()
    }

    /// Makes one attempt at `read`, and returns its response with the claim for it.
    pub fn attempt<T>(
        &mut self,
        read: impl FnOnce(Reserve<'_>) -> Result<T, Error>,
    ) -> Result<(T, Option<Claim>), Error> {
        let account = self.claim.account();
        let (uncharged_bytes, bytes_max) = (account.uncharged_bytes, account.response_bytes_max);
        let mut last_bytes = 0;
        self.refused_bytes = 0;
        let result = read(&mut |bytes| {
            last_bytes = bytes;
            if bytes <= uncharged_bytes.max(self.claim.bytes()) {
                return Ok(());
            }
            if bytes > bytes_max {
                return Err(kv::too_large(bytes_max));
            }
            // Claim ahead, so that most rows take no lock.
            let grown = self.claim.try_grow(bytes_max.min(bytes + bytes / 8), priority(bytes));
            grown.inspect_err(|_| self.refused_bytes = bytes)
        });
        if matches!(result, Err(Error::ResourceExhausted(_))) {
            Limit::RESPONSE_SIZE.record();
        }
        let claim = (self.claim.bytes() > 0).then(|| self.claim.take());
        result.map(|response| (response, claim.and_then(|claim| claim.finish(last_bytes))))
    }

    /// Returns whether the last attempt failed for lack of memory.
    pub fn was_refused(&self) -> bool {
        self.refused_bytes > 0
    }

    /// Waits until there is memory for another attempt.
    pub async fn wait(&mut self, deadline: Instant) -> Result<(), Error> {
        let bytes = self.claim.account().response_bytes_max.min(2 * self.refused_bytes);
        self.claim.grow(bytes, priority(self.refused_bytes), deadline).await
    }
}

fn priority(bytes: usize) -> Priority {
    if bytes <= kv::SMALL_RESPONSE_BYTES {
        Priority::High
    } else {
        Priority::Normal
    }
}
