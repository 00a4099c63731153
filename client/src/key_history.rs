//! The History service: who changed a key and when, and which revision was current at a given time.
//!
//! Dipper only: etcd returns `Unimplemented`.

use proto::history::{
    KeyHistoryRequest, KeyHistoryResponse, ListRestoresRequest, RangeHistoryRequest, RangeHistoryResponse,
    RevisionAtRequest, RevisionAtResponse, history_client::HistoryClient,
};
use proto::node::RestoreRecord;

use crate::{
    Client, Error,
    transport::{attempt::request_under, route::Endpoint, wire::Wire},
};

fn history(endpoint: &Endpoint) -> HistoryClient<Wire> {
    HistoryClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX)
}

impl Client {
    /// Returns the latest revision created at or before `time_ms`, a Unix time in milliseconds. Dipper only.
    ///
    /// Pass the revision to [`Get::revision`](crate::Get::revision) to read keys as they were at that time.
    pub async fn revision_at(&self, time_ms: u64) -> Result<RevisionAtResponse, Error> {
        let request = RevisionAtRequest { time_ms };
        self.read(
            |endpoint, attempt| async move { history(&endpoint).revision_at(request_under(request, attempt)).await },
        )
        .await
    }

    /// Returns the last 10 restores into the running cluster, oldest first. Dipper 0.8 and later only.
    ///
    /// A restore discards the writes since its backup, so anything that a program has derived from a revision below
    /// [`RestoreRecord::revision`] may be outdated. Only root sees who ran a restore, and its files.
    pub async fn restores(&self) -> Result<Vec<RestoreRecord>, Error> {
        let response = self.read(|endpoint, attempt| async move {
            history(&endpoint)
                .list_restores(request_under(ListRestoresRequest {}, attempt))
                .await
        });
        Ok(response.await?.restores)
    }

    /// Returns a key's most recent changes, newest first, with the time and author of each. Dipper only.
    pub async fn key_history(&self, request: &KeyHistoryRequest) -> Result<KeyHistoryResponse, Error> {
        let mut request = request.clone();
        self.add_prefix(&mut request)?;
        let mut response = self
            .read(|endpoint, attempt| {
                let request = request_under(request.clone(), attempt);
                async move { history(&endpoint).key_history(request).await }
            })
            .await?;
        response.changes = self.strip_prefix(response.changes);
        Ok(response)
    }

    /// Returns the changes to a key range, oldest first, with the time and author of each. Dipper only.
    pub async fn range_history(&self, request: &RangeHistoryRequest) -> Result<RangeHistoryResponse, Error> {
        let mut request = request.clone();
        self.add_prefix(&mut request)?;
        let mut response = self
            .read(|endpoint, attempt| {
                let request = request_under(request.clone(), attempt);
                async move { history(&endpoint).range_history(request).await }
            })
            .await?;
        response.changes = self.strip_prefix(response.changes);
        Ok(response)
    }
}
