//! Collects the input for `doctor`: a report from each member at the start and at the end of the observation period.
//!
//! A report counts only if it carries the member's ID, because members can advertise the same client URL or share a
//! load balancer. If a member's client URL does not lead to it, another member relays its report from the peer port.

use std::{collections::BTreeMap, time::Duration};

use dipper_client::follow::{MoveStatusRequest, PrefixMove};
use dipper_client::{
    Client,
    cluster::{ZoneListRequest, ZoneListResponse},
    etcdserverpb::StatusResponse,
    restore::{Restore, RestoreRecord, RestoreStatusRequest, RestoreStatusResponse},
};
use doctor::{Cluster, Member, MemberReport, NoReport, Status};
use futures_util::future::join_all;
use host::unix_ms;
use tokio::time::{Instant, sleep_until};

use super::{moved_clients, pages};
use crate::{
    args::global::Global,
    failure::Failure,
    support::{
        member_clients::{MemberClient, cause},
        obstacles,
    },
};

/// Timeout for relayed reports. The relaying member may wait twice for a peer that hangs.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// One member's report at one point in time.
struct Sample {
    report: Result<MemberReport, NoReport>,
    /// Whether another member supplied `report`.
    is_relayed: bool,
}

/// Samples every member twice, at least `watch` apart.
pub async fn sample_cluster(global: &Global, members: &[MemberClient], watch: Duration) -> Result<Cluster, Failure> {
    let mut due = Instant::now() + watch;
    let before = sample_all(global, members).await?;
    if before.iter().any(|sample| sample.is_relayed) {
        // Any sooner, the relaying member would return the same reports again.
        due = due.max(Instant::now() + doctor::SAMPLE_REUSED_FOR);
    }
    let observe = async {
        let moves = match best_member(members, &before) {
            Some((client, _)) => moves(client, &before).await,
            None => Vec::new(),
        };
        moved_clients::observe(members, &moves, due).await
    };
    let (clients_of_moved, ()) = tokio::join!(observe, sleep_until(due));
    let now = sample_all(global, members).await?;
    let client = match best_member(members, &now) {
        Some((client, _)) => client.clone(),
        None => global.client()?,
    };
    let client = client.with_deadline(global.options().call_deadline);
    let (alarms, zones) = (obstacles::alarms(&client).await?, zones(&client, &now).await?);
    let moves = moves(&client, &now).await;
    let status = restore_status(&client, &now).await.unwrap_or_default();
    let source_endpoints = status.restore.as_ref().map_or_default(Restore::source_endpoints);
    let restore = status.restore.filter(|_| has_unfinished_restore(&now));
    let restores = restores(&client, &now).await;
    let samples = members.iter().zip(before).zip(now);
    Ok(Cluster {
        members: samples
            .map(|((member, before), now)| to_member(member, &zones, before, now))
            .collect(),
        alarms,
        restores,
        preferred_zones: zones.preferred,
        drained_zones: zones.drained,
        moves,
        transfers: status.transfers.unwrap_or_default(),
        source_endpoints,
        restore,
        clients_of_moved,
        endpoints: Vec::new(),
    })
}

/// Returns the zones, without needing a quorum. There are none on etcd, which lacks the RPC.
async fn zones(client: &Client, samples: &[Sample]) -> Result<ZoneListResponse, Failure> {
    let mut reports = samples.iter().flat_map(|sample| &sample.report);
    if !reports.any(MemberReport::is_dipper) {
        return Ok(ZoneListResponse::default());
    }
    Ok(client.zone_list_with(ZoneListRequest { linearizable: false }).await?)
}

/// Returns the moved key prefixes. Without them, as for a user other than root, the check falls back on the metrics.
async fn moves(client: &Client, samples: &[Sample]) -> Vec<PrefixMove> {
    let mut reports = samples.iter().flat_map(|sample| &sample.report);
    if !reports.any(|report| report.now.get("dipper_moves") > Some(0.0)) {
        return Vec::new();
    }
    let status = client.move_status(&MoveStatusRequest::default()).await.ok();
    status.and_then(|status| status.moves).unwrap_or_default().moves
}

/// Returns the latest restore and the records of moves. Reading them needs root and a quorum, and etcd has none. Without
/// them, the checks fall back on the metrics.
async fn restore_status(client: &Client, samples: &[Sample]) -> Option<RestoreStatusResponse> {
    let mut reports = samples.iter().flat_map(|sample| &sample.report);
    if !reports.any(|report| report.is_dipper() && report.status.leader != 0) {
        return None;
    }
    client.restore_status(RestoreStatusRequest::default()).await.ok()
}

fn has_unfinished_restore(samples: &[Sample]) -> bool {
    let mut reports = samples.iter().flat_map(|sample| &sample.report);
    reports.any(|report| report.now.get("dipper_restore_unfinished") > Some(0.0))
}

/// Returns the finished restores. Reading them needs a quorum.
async fn restores(client: &Client, samples: &[Sample]) -> Vec<RestoreRecord> {
    let mut reports = samples.iter().flat_map(|sample| &sample.report);
    let has_restores = |report: &MemberReport| report.now.get("dipper_restore_timestamp_seconds") > Some(0.0);
    if !reports.any(|report| has_restores(report) && report.status.leader != 0) {
        return Vec::new();
    }
    client.restores().await.unwrap_or_default()
}

/// Returns the directly reachable member that knows the most: it has a leader, and has applied the most entries.
fn best_member<'a>(members: &'a [MemberClient], samples: &'a [Sample]) -> Option<(&'a Client, &'a MemberReport)> {
    let direct = members.iter().zip(samples).filter(|(_, sample)| !sample.is_relayed);
    let reached = direct.filter_map(|(member, sample)| Some((member.client.as_ref()?, sample.report.as_ref().ok()?)));
    reached.max_by_key(|(_, report)| (report.status.leader != 0, report.status.applied_index))
}

fn to_member(member: &MemberClient, zones: &ZoneListResponse, before: Sample, mut now: Sample) -> Member {
    if let (Ok(before), Ok(now)) = (before.report, &mut now.report) {
        now.interval = Duration::from_millis((now.received_ms - before.received_ms).max(0) as u64);
        now.before = before.now;
    }
    let labelled = zones.members.iter().find(|other| other.id == member.listed.id);
    Member {
        id: member.listed.id,
        name: member.name(),
        has_started: !member.listed.client_ur_ls.is_empty(),
        is_learner: member.listed.is_learner,
        zone: labelled.map_or_default(|labelled| labelled.zone.clone()),
        endpoint: member.endpoint.clone(),
        peer_url: member.listed.peer_ur_ls.first().cloned().unwrap_or_default(),
        is_relayed: now.is_relayed && now.report.is_ok(),
        report: now.report,
    }
}

async fn sample_all(global: &Global, members: &[MemberClient]) -> Result<Vec<Sample>, Failure> {
    let mut samples = join_all(members.iter().map(sample_directly)).await;
    if samples.iter().all(|sample| sample.report.is_ok()) {
        return Ok(samples);
    }
    let mut relayed = relayed_reports(global, members, &samples).await?;
    for (member, sample) in members.iter().zip(&mut samples) {
        if sample.report.is_err()
            && let Some(report) = relayed.remove(&member.listed.id)
        {
            (sample.report, sample.is_relayed) = (report, true);
        }
    }
    Ok(samples)
}

/// Returns the reports that one member collects from its peers. There are none on etcd.
async fn relayed_reports(
    global: &Global,
    members: &[MemberClient],
    samples: &[Sample],
) -> Result<BTreeMap<u64, Result<MemberReport, NoReport>>, Failure> {
    let (client, clock_offset_ms) = match best_member(members, samples) {
        Some((_, report)) if !report.is_dipper() => return Ok(BTreeMap::new()),
        Some((client, report)) => (client.clone(), report.clock_offset_ms()),
        None => (global.client()?, None),
    };
    let page = client.with_deadline(RELAY_TIMEOUT).page(doctor::MEMBERS_PAGE).await;
    let reports = page.map(|page| doctor::parse_members_page(&page, clock_offset_ms.unwrap_or_default()));
    Ok(reports.unwrap_or_default())
}

async fn sample_directly(member: &MemberClient) -> Sample {
    let report = request_report(member).await.map_err(|cause| NoReport {
        url: member.endpoint.clone(),
        cause,
    });
    Sample {
        report,
        is_relayed: false,
    }
}

async fn request_report(member: &MemberClient) -> Result<MemberReport, String> {
    let client = member.client.as_ref().ok_or("it advertises no client URL")?;
    let status = client.status().await.map_err(cause)?;
    let received_ms = unix_ms();
    let metrics = pages::metrics(client, &member.endpoint).await;
    let ids = [
        status.header.as_ref().map(|header| header.member_id),
        metrics.member_id(),
    ];
    if ids.into_iter().flatten().any(|id| id != member.listed.id) {
        return Err("a different member responds at this URL".to_owned());
    }
    let mut report = MemberReport {
        status: to_status(&status),
        cluster_id: status.header.as_ref().map_or(0, |header| header.cluster_id),
        now: metrics,
        received_ms,
        ..MemberReport::default()
    };
    if report.is_dipper() {
        report.set_config(pages::config(client, &member.endpoint).await);
    } else if status.db_size_quota == 0 {
        // Before 3.6, etcd reports its quota only as a metric.
        report.status.quota_bytes = report.now.get("etcd_server_quota_backend_bytes").unwrap_or_default() as u64;
    }
    Ok(report)
}

pub fn to_status(status: &StatusResponse) -> Status {
    Status {
        leader: status.leader,
        term: status.raft_term,
        applied_index: status.raft_applied_index,
        // etcd's quota limits the size of its file, including free pages.
        used_bytes: status.db_size.unsigned_abs(),
        // A negative quota means that there is none.
        quota_bytes: status.db_size_quota.try_into().unwrap_or(0),
    }
}
