//! Calls about a member rather than about keys. Those that ask one certain member take no endpoint: make a
//! client for that endpoint alone.

use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest, DowngradeResponse,
    HashKvRequest, HashKvResponse, MoveLeaderRequest, MoveLeaderResponse, StatusResponse, alarm_request::AlarmAction,
    downgrade_request::DowngradeAction, maintenance_client::MaintenanceClient,
};

use crate::{Client, Error, client::request_under, route::Endpoint, wire::Wire};

fn maintenance(endpoint: &Endpoint) -> MaintenanceClient<Wire> {
    MaintenanceClient::new(endpoint.wire.clone())
}

impl Client {
    /// The state of whichever member answers.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        self.any_status().await
    }

    /// The hash of all keys and their history up to `revision` (0: now) at whichever member answers.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        let request = HashKvRequest { revision };
        self.read(
            |endpoint, attempt| async move { maintenance(&endpoint).hash_kv(request_under(request, attempt)).await },
        )
        .await
    }

    /// The alarms that are active.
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

    /// Raises or ends one alarm.
    pub async fn alarm_with(&self, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        self.write(
            |endpoint, attempt| async move { maintenance(&endpoint).alarm(request_under(request, attempt)).await },
        )
        .await
    }

    /// Ends every alarm that is active now. The answer has those that were.
    pub async fn disarm_alarms(&self) -> Result<AlarmResponse, Error> {
        let active = self.alarms().await?;
        let mut disarmed = AlarmResponse {
            alarms: Vec::new(),
            ..active
        };
        for alarm in active.alarms {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            let answer = self.alarm_with(request).await?;
            disarmed.header = answer.header;
            disarmed.alarms.extend(answer.alarms);
        }
        Ok(disarmed)
    }

    /// Lets whichever member answers give back the space of its deleted keys. An etcd serves nobody meanwhile; a Dipper has
    /// nothing to do.
    pub async fn defragment(&self) -> Result<DefragmentResponse, Error> {
        let request = DefragmentRequest {};
        self.write(|endpoint, attempt| async move {
            maintenance(&endpoint).defragment(request_under(request, attempt)).await
        })
        .await
    }

    /// Asks an etcd about going back to an earlier version, or lets it. A Dipper has none.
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

    /// Hands leadership to the member `target`. Only the leader takes this call: others answer `NotLeader`,
    /// and the next endpoint is asked until the deadline.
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
