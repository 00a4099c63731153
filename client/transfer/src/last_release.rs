//! Reads the facts that a member of release 0.7 does not have in its status. Delete this file with the support for it.

use dipper_client::{
    Client, Error,
    restore::{ArchiveCheck, RestoreStatusResponse},
};
use doctor::Metrics;
use proto::recovery::{MakePlan, RecoverRequest, recover_request::Step};

/// Returns whether `status` is that of such a member.
pub fn has_sent(status: &RestoreStatusResponse) -> bool {
    status.header.is_some() && status.custody.is_none()
}

/// Adds the member's free space, and the cluster that shares its archive, to its `status`.
pub async fn complete(client: &Client, status: &mut RestoreStatusResponse) -> Result<(), Error> {
    if has_sent(status) {
        let metrics = Metrics::parse(&client.page("/metrics").await?);
        status.disk_headroom_bytes = metrics.get("dipper_disk_headroom_bytes").map(|bytes| bytes as u64);
        status.archive = Some(ArchiveCheck {
            shared_with: metrics.archive_shared_with(),
            ..ArchiveCheck::default()
        });
    }
    Ok(())
}

/// Returns the highest revision in the archive of the member of `client`. The plan of a recovery has it.
pub async fn archived_revision(client: &Client) -> Result<i64, Error> {
    let header = client.status().await?.header.unwrap_or_default();
    let request = RecoverRequest {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        step: Some(Step::Plan(MakePlan::default())),
    };
    Ok(client
        .recover(&request)
        .await?
        .plan
        .unwrap_or_default()
        .highest_revision)
}
