//! Collects the input for `doctor` from each member: its status, its startup configuration, and its metrics at the
//! start and end of the observation period.

use std::time::Duration;

use dipper_client::{Client, etcdserverpb::StatusResponse};
use doctor::{Cluster, Member, MemberConfig, MemberReport, Metrics, Status, unix_ms};
use futures_util::future::join_all;

use crate::{
    args::global::Global,
    failure::Failure,
    support::member_clients::{MemberClient, cause, member_clients},
};

/// Reads every member's metrics, sleeps for `watch`, and then collects a full report from each member.
pub async fn sample_cluster(global: &Global, watch: Duration) -> Result<Cluster, Failure> {
    let members = member_clients(global).await?;
    let before = join_all(members.iter().map(|member| metrics(member.client.as_ref()))).await;
    tokio::time::sleep(watch).await;
    let pairs = members.iter().zip(before);
    let report = join_all(pairs.map(|(member, before)| sample_member(member.client.as_ref(), before))).await;
    let alarms = global.client()?.alarms().await;
    Ok(Cluster {
        members: members
            .into_iter()
            .zip(report)
            .map(|(member, report)| to_doctor_member(member, report))
            .collect(),
        alarms: alarms.map(|reply| reply.alarms).unwrap_or_default(),
        sample_interval: watch,
    })
}

fn to_doctor_member(member: MemberClient, report: Result<MemberReport, String>) -> Member {
    Member {
        id: member.listed.id,
        name: member.name(),
        has_started: !member.listed.name.is_empty(),
        is_learner: member.listed.is_learner,
        endpoint: member.endpoint,
        report,
    }
}

async fn metrics(client: Option<&Client>) -> Metrics {
    let Some(client) = client else {
        return Metrics::default();
    };
    let page = client.page("/metrics").await;
    page.map(|page| Metrics::parse(&page)).unwrap_or_default()
}

async fn sample_member(client: Option<&Client>, before: Metrics) -> Result<MemberReport, String> {
    let client = client.ok_or("it advertises no client URL")?;
    let status = client.status().await.map_err(cause)?;
    Ok(MemberReport {
        status: to_doctor_status(&status),
        before,
        now: metrics(Some(client)).await,
        config: member_config(client).await,
    })
}

fn to_doctor_status(status: &StatusResponse) -> Status {
    Status {
        leader: status.leader,
        term: status.raft_term,
        applied_index: status.raft_applied_index,
        used_bytes: status.db_size_in_use.unsigned_abs(),
        quota_bytes: status.db_size_quota.unsigned_abs(),
    }
}

async fn member_config(client: &Client) -> Option<MemberConfig> {
    let sent = unix_ms();
    let page = client.page("/debug/vars").await.ok()?;
    let received = unix_ms();
    Some(MemberConfig::parse(
        &serde_json::from_slice(&page).ok()?,
        sent,
        received,
    ))
}
