//! Listing zones, choosing the leader's zone, and draining a zone for maintenance.
//!
//! etcd returns `Unimplemented`.

use proto::cluster::{
    ZoneDrainRequest, ZoneListRequest, ZoneListResponse, ZonePreferRequest, cluster_client::ClusterClient,
};

use super::cluster::{change, owned};
use crate::{Client, Code, Error, transport::attempt::request_under};

const UNSUPPORTED: &str =
    "zones are not enabled: this endpoint is etcd or its gRPC proxy. Use the client URLs of Dipper members";

impl Client {
    /// Returns each member's zone and the preferred and drained zones, using a linearizable read. Dipper only.
    pub async fn zone_list(&self) -> Result<ZoneListResponse, Error> {
        self.zone_list_with(ZoneListRequest { linearizable: true }).await
    }

    /// Like [`Client::zone_list`], but takes the full request. If `request.linearizable` is false, the member that
    /// responds needs no leader and returns its local state, which may be stale.
    pub async fn zone_list_with(&self, request: ZoneListRequest) -> Result<ZoneListResponse, Error> {
        self.read(|endpoint, attempt| async move {
            ClusterClient::new(endpoint.wire.clone())
                .zone_list(request_under(request, attempt))
                .await
        })
        .await
        .map_err(explain_unsupported)
    }

    /// Sets the zones in which the leader should be, best first. An empty list removes the preference. Fails if one of
    /// the zones has no member. Dipper only.
    pub async fn zone_prefer<Z: AsRef<str>>(
        &self,
        zones: impl IntoIterator<Item = Z>,
    ) -> Result<ZoneListResponse, Error> {
        let request = ZonePreferRequest { zones: owned(zones) };
        change!(self, ClusterClient, zone_prefer, request).map_err(explain_unsupported)
    }

    /// Starts moving leadership and clients out of a zone, and returns without waiting for them. Fails if the voters
    /// outside the drained zones would not be a quorum. Idempotent. Dipper only.
    pub async fn zone_drain(&self, zone: impl Into<String>) -> Result<ZoneListResponse, Error> {
        let request = ZoneDrainRequest { zone: zone.into() };
        change!(self, ClusterClient, zone_drain, request).map_err(explain_unsupported)
    }

    /// Lets a drained zone serve clients and hold the leader again. Idempotent. Dipper only.
    pub async fn zone_undrain(&self, zone: impl Into<String>) -> Result<ZoneListResponse, Error> {
        let request = ZoneDrainRequest { zone: zone.into() };
        change!(self, ClusterClient, zone_undrain, request).map_err(explain_unsupported)
    }
}

/// Replaces the text of etcd's `Unimplemented`.
fn explain_unsupported(error: Error) -> Error {
    match error {
        Error::Server { code, .. } if code == Code::Unimplemented => Error::from_text(code, UNSUPPORTED),
        other => other,
    }
}
