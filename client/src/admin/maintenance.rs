//! The Maintenance service: status, alarms, defragmentation and leader transfer.
//!
//! These methods take no endpoint. To target one member, create a client with only that endpoint.

use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest, DowngradeResponse,
    HashKvRequest, HashKvResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
    alarm_request::AlarmAction, downgrade_request::DowngradeAction, maintenance_client::MaintenanceClient,
};

use crate::{
    Client, Error,
    transport::{attempt::request_under, route::Endpoint, wire::Wire},
};

fn maintenance(endpoint: &Endpoint) -> MaintenanceClient<Wire> {
    MaintenanceClient::new(endpoint.wire.clone())
}

impl Client {
    /// Returns the status of the first member that responds.
    ///
    /// To query a specific member, create a client with only that endpoint.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        self.read(|endpoint, attempt| async move {
            maintenance(&endpoint)
                .status(request_under(StatusRequest {}, attempt))
                .await
        })
        .await
    }

    /// Returns one member's hash of all keys and their history up to `revision`. Pass 0 for the latest revision.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        let request = HashKvRequest { revision };
        self.read(
            |endpoint, attempt| async move { maintenance(&endpoint).hash_kv(request_under(request, attempt)).await },
        )
        .await
    }

    /// Returns the active alarms.
    pub async fn alarms(&self) -> Result<AlarmResponse, Error> {
        let request = AlarmRequest {
            action: AlarmAction::Get.into(),
            member_id: 0,
            alarm: 0,
        };
        self.read(
            |endpoint, attempt| async move { maintenance(&endpoint).alarm(request_under(request, attempt)).await },
        )
        .await
    }

    /// Activates or deactivates one alarm.
    pub async fn alarm_with(&self, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        self.write(
            |endpoint, attempt| async move { maintenance(&endpoint).alarm(request_under(request, attempt)).await },
        )
        .await
    }

    /// Deactivates the active alarms and returns them.
    ///
    /// Skips the alarm with which `dipperctl move` has closed the cluster, because the destination may be open.
    pub async fn disarm_alarms(&self) -> Result<AlarmResponse, Error> {
        let active = self.alarms().await?;
        let mut disarmed = AlarmResponse {
            alarms: Vec::new(),
            ..active
        };
        for alarm in active.alarms.into_iter().filter(|alarm| !alarm.is_of_move()) {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            let response = self.alarm_with(request).await?;
            disarmed.header = response.header;
            disarmed.alarms.extend(response.alarms);
        }
        Ok(disarmed)
    }

    /// Defragments one member's database to release the space of deleted keys.
    ///
    /// An etcd member serves no requests while it defragments. On Dipper this call does nothing, because space is
    /// reclaimed automatically. To choose the member, create a client with only that endpoint and
    /// [`Writes::ToEndpoints`](crate::Writes::ToEndpoints).
    pub async fn defragment(&self) -> Result<DefragmentResponse, Error> {
        let request = DefragmentRequest {};
        self.write(|endpoint, attempt| async move {
            maintenance(&endpoint).defragment(request_under(request, attempt)).await
        })
        .await
    }

    /// Validates, enables or cancels a downgrade of an etcd cluster to `version`. Dipper returns `Unimplemented`.
    pub async fn downgrade(&self, action: DowngradeAction, version: String) -> Result<DowngradeResponse, Error> {
        let request = DowngradeRequest {
            action: action.into(),
            version,
        };
        self.write(|endpoint, attempt| {
            let request = request.clone();
            async move { maintenance(&endpoint).downgrade(request_under(request, attempt)).await }
        })
        .await
    }

    /// Transfers leadership to the member with ID `target`.
    ///
    /// Only the leader accepts this call. After a `NotLeader` error, the client tries other endpoints until the
    /// deadline.
    pub async fn move_leader(&self, target: u64) -> Result<MoveLeaderResponse, Error> {
        let request = MoveLeaderRequest { target_id: target };
        self.write(|endpoint, attempt| async move {
            maintenance(&endpoint)
                .move_leader(request_under(request, attempt))
                .await
        })
        .await
    }
}
