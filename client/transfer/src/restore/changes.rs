//! Fetches a cluster's changes for a restore, and queues them in scratch space before the cluster compacts them.

use std::{cell::Cell, convert::Infallible, time::Duration};

use dipper_client::{
    Client, Error, ServerError,
    follow::{MoveChangesRequest, MoveChangesResponse},
};
use proto::node::{ArchivedEntry, Place};
use tokio::time::sleep;

use crate::{
    copy::{download::scratch_failure, spool::PageQueue},
    failure::Failure,
    requests,
    retry::retry,
};

const POLL_EVERY: Duration = Duration::from_millis(100);
const HISTORY_LOST: &str = "the cluster has compacted or replaced its history while this command read it. Run it again";

/// The changes since a moment, in order.
pub struct Changes {
    client: Client,
    queue: PageQueue,
    /// The position after the last change that was fetched.
    fetched: Cell<Place>,
}

impl Changes {
    /// Begins with the cluster's current state.
    pub async fn begin(client: &Client) -> Result<Self, Failure> {
        let status = requests::status(client).await?;
        Ok(Self {
            client: client.clone(),
            queue: PageQueue::new().map_err(|error| scratch_failure(&error))?,
            fetched: Cell::new(Place {
                revision: status.header.unwrap_or_default().revision,
                index: status.applied_index,
            }),
        })
    }

    /// Runs `work`, which must not block the thread, and fetches the changes meanwhile.
    pub async fn during<T, F: From<Failure>>(&self, work: impl Future<Output = Result<T, F>>) -> Result<T, F> {
        tokio::select! {
            biased;
            result = work => result,
            Err(failure) = self.poll() => Err(failure.into()),
        }
    }

    async fn poll(&self) -> Result<Infallible, Failure> {
        loop {
            sleep(POLL_EVERY).await;
            self.fetch().await?;
        }
    }

    /// Fetches all changes that were acknowledged before the call.
    pub async fn fetch(&self) -> Result<(), Failure> {
        let mut goal = None;
        loop {
            let request = MoveChangesRequest {
                after: Some(self.fetched.get()),
                ..MoveChangesRequest::default()
            };
            let page = match retry(&self.client, async |client| client.move_changes(&request).await).await {
                Err(error) if is_history_lost(&error) => return Err(Failure::refused(HISTORY_LOST)),
                page => page?,
            };
            let Some(last) = page.entries.last().and_then(|entry| entry.place) else {
                return Ok(());
            };
            let goal = *goal.get_or_insert(page.applied_index);
            let entries = MoveChangesResponse {
                entries: page.entries,
                ..MoveChangesResponse::default()
            };
            self.queue.push(&entries).map_err(|error| scratch_failure(&error))?;
            self.fetched.set(last);
            if last.index >= goal {
                return Ok(());
            }
        }
    }

    /// Removes about `bytes_max` bytes of the fetched changes. Returns none only if none are left.
    pub fn take(&self, bytes_max: usize) -> Result<Vec<ArchivedEntry>, Failure> {
        let pages = self.queue.pop(bytes_max).map_err(|error| scratch_failure(&error))?;
        Ok(pages.into_iter().flat_map(|page| page.entries).collect())
    }
}

fn is_history_lost(error: &Error) -> bool {
    matches!(error.row(), Some(ServerError::Compacted | ServerError::FutureRev))
}
