//! The Overview service: reports the status of all members and any problems. The diagnosis comes from the `doctor`
//! crate, which `dipperctl` also uses.

use std::sync::Arc;

use doctor::{Cluster, Connection, MemberReport, Verdict};
use prost::Message as _;
use proto::{
    Error,
    etcdserverpb::{AlarmMember, AlarmType},
    node::Custody,
    overview::{self, Condition, Finding, LookRequest, LookResponse, MemberState},
};
use tonic::{
    Code,
    codegen::http::{HeaderMap, StatusCode},
    metadata::MetadataMap,
};

use super::history::visible_restores;
use crate::{
    lifecycle::Link,
    member::{Admin, Member},
    metrics::recent,
    rpc::{audit::Summary, call::Context, caller::Caller, request::Head, response_body::HttpResponse, table::Rpc},
    web::origin_checks::{PLAIN, page},
};

pub async fn look<M: Admin>(member: &M, _: LookRequest, caller: &Caller) -> Result<LookResponse, Error> {
    let mut cluster = member.cluster_overview().await;
    let view = member.view();
    let restores = visible_restores(&view, caller);
    if !restores.is_empty() {
        Arc::make_mut(&mut cluster).restores = restores;
    }
    // Only root sees these, because a restore names the files and buckets of backups, and a move names parts of keys.
    if view.auth().may_administer(&caller.principal).is_ok() {
        if let Some(restore) = view.membership().unfinished_restore() {
            Arc::make_mut(&mut cluster).restore = Some(restore.clone());
        }
        if view.membership().transfers.is_some() {
            Arc::make_mut(&mut cluster).transfers = view.transfers();
        }
        if let Some(fill) = view.membership().restore.as_ref().filter(|_| view.membership().follows) {
            Arc::make_mut(&mut cluster).source_endpoints = fill.source_endpoints();
        }
        let moves = &view.moved().table().moves;
        if !moves.is_empty() {
            Arc::make_mut(&mut cluster).moves.clone_from(moves);
        }
    }
    let connection = connection(&cluster, view.auth().is_enabled());
    let findings = doctor::findings(&cluster).into_iter();
    Ok(LookResponse {
        findings: findings.map(|found| finding(found, &connection)).collect(),
        members: cluster
            .members
            .iter()
            .map(|one| member_overview(&cluster, one))
            .collect(),
        asked: member.identity().member_id,
        preferred_zones: cluster.preferred_zones.clone(),
        drained_zones: cluster.drained_zones.clone(),
    })
}

/// Serves [`doctor::MEMBERS_PAGE`]: the reports from which [`look`] derives its response, with the same permission.
pub(crate) async fn members_page<M: Admin>(context: &Context<M>, headers: HeaderMap) -> HttpResponse {
    let head = Head::new(Rpc::Look, context.clone(), MetadataMap::from_headers(headers));
    let call = match head.begin().await {
        Ok(call) => call,
        Err(status) => {
            let code = match status.code() {
                Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::UNAUTHORIZED,
            };
            return page(code, PLAIN, format!("{}\n", status.message()));
        }
    };
    let cluster = context.member.cluster_overview().await;
    drop(call.end(Ok(()), |()| Summary::default()).await);
    page(StatusCode::OK, "application/json", doctor::members_page(&cluster))
}

/// Serves [`proto::STATE_PAGE`].
pub(crate) fn state_page<M: Member>(member: &M) -> HttpResponse {
    let (status, view) = (member.cluster_status(), member.view());
    let has_alarm = |kind| view.alarms().iter().any(|alarm| alarm.alarm() == kind);
    let own = if status.is_paused {
        Condition::Paused
    } else if status.leader == 0 {
        Condition::NoLeader
    } else if member.lifecycle().link() == Link::CatchingUp {
        Condition::CatchingUp
    } else {
        Condition::Normal
    };
    let cluster = match view.custody() {
        Custody::Open | Custody::Standby if has_alarm(AlarmType::Corrupt) => Condition::Corrupt,
        custody => condition_of(custody),
    };
    let state = MemberState {
        member: own.into(),
        is_learner: member.is_learner(),
        cluster: cluster.into(),
        has_nospace_alarm: has_alarm(AlarmType::Nospace),
        is_stale_standby: member
            .view()
            .membership()
            .is_stale_standby(host::unix_ms().cast_unsigned()),
    };
    page(StatusCode::OK, "application/x-protobuf", state.encode_to_vec())
}

/// Returns the condition of the responding member. Its own trouble comes first, because its view of the cluster may then
/// be outdated.
pub(crate) fn own_condition<M: Member>(member: &M) -> Condition {
    let status = member.cluster_status();
    let view = member.view();
    let is_corrupt = view.is_stopped() || is_corrupt(&view.alarms(), member.identity().member_id);
    if status.is_paused {
        Condition::Paused
    } else if status.is_leaderless {
        Condition::NoLeader
    } else if status.is_behind || !status.serving {
        Condition::CatchingUp
    } else if is_corrupt && view.custody() != Custody::Moved {
        Condition::Corrupt
    } else {
        condition_of(view.custody())
    }
}

fn condition_of(custody: Custody) -> Condition {
    match custody {
        Custody::Open => Condition::Normal,
        Custody::Standby => Condition::Standby,
        Custody::ClosedForRestore | Custody::ClosedForFill => Condition::Closed,
        Custody::Restoring | Custody::Filling => Condition::Restoring,
        Custody::Moved => Condition::Moved,
    }
}

/// Returns the condition of the member `id` according to its report.
fn reported_condition(cluster: &Cluster, id: u64, report: &MemberReport) -> Condition {
    let is_set = |gauge: &str| report.now.get(gauge) > Some(0.0);
    if is_set("dipper_paused") {
        Condition::Paused
    } else if report.status.leader == 0 {
        Condition::NoLeader
    } else if is_set("dipper_catching_up") || report.now.get("dipper_ready") == Some(0.0) {
        Condition::CatchingUp
    } else if is_corrupt(&cluster.alarms, id) {
        Condition::Corrupt
    } else {
        Condition::Normal
    }
}

fn is_corrupt(alarms: &[AlarmMember], id: u64) -> bool {
    let mut alarms = alarms.iter();
    alarms.any(|alarm| alarm.member_id == id && alarm.alarm() == AlarmType::Corrupt)
}

/// Returns how a suggested command connects. The member cannot know the operator's files or user name.
fn connection(cluster: &Cluster, has_auth: bool) -> Connection {
    let mut endpoints = cluster.serving_endpoints();
    if endpoints.is_empty() {
        // `dipperctl recover` needs no leader.
        let running = cluster.members.iter().filter(|member| member.report.is_ok());
        endpoints.extend(
            running
                .map(|member| member.endpoint.clone())
                .filter(|url| !url.is_empty()),
        );
    }
    let mut hints = Vec::new();
    if endpoints
        .iter()
        .any(|url| url.starts_with("https:") || url.starts_with("unixs:"))
    {
        hints.push("Add your TLS flags to the command: --cacert, and --cert and --key if you use them.");
    }
    if has_auth {
        hints.push("Add --user to the command. It needs a user with the root role.");
    }
    Connection {
        words: vec!["dipperctl".to_owned(), format!("--endpoints={}", endpoints.join(","))],
        hints,
    }
}

fn finding(found: doctor::Finding, connection: &Connection) -> Finding {
    let verdict = match found.verdict {
        Verdict::Ok => overview::Verdict::Well,
        Verdict::Advice => overview::Verdict::Advice,
        Verdict::Bad => overview::Verdict::Bad,
    };
    Finding {
        about: found.check.to_owned(),
        verdict: verdict.into(),
        text: found.text,
        mend: connection.script(&found.fixes),
    }
}

fn member_overview(cluster: &Cluster, member: &doctor::Member) -> overview::Member {
    let known = overview::Member {
        id: member.id,
        name: member.name.clone(),
        endpoint: member.endpoint.clone(),
        is_learner: member.is_learner,
        zone: member.zone.clone(),
        ..overview::Member::default()
    };
    match &member.report {
        Ok(sampled) => with_metrics(known, cluster, sampled),
        Err(no_report) => overview::Member {
            silent: no_report.cause.clone(),
            ..known
        },
    }
}

/// Returns the age of the newest scheduled backup or restorable state of the archive. It is at least 1, because 0 means
/// that there is neither.
fn backup_age_seconds(report: &MemberReport) -> f64 {
    let metrics = &report.now;
    // Until the first scheduled backup succeeds, its metric counts from the member's start.
    let has_backup = report.console["has_backup"].as_bool() != Some(false);
    let scheduled = metrics.get("dipper_backup_age_seconds").filter(|_| has_backup);
    let is_restorable = metrics.get("dipper_archive_restorable_revision") != Some(0.0);
    let archived = metrics.get("dipper_archive_age_seconds").filter(|_| is_restorable);
    let ages = archived.into_iter().chain(scheduled);
    ages.reduce(f64::min).map_or(0.0, |age| age.max(1.0))
}

fn with_metrics(known: overview::Member, cluster: &Cluster, sampled: &MemberReport) -> overview::Member {
    let number = |series: &str| sampled.now.get(series).unwrap_or_default();
    let rate = |series: &str| sampled.rate(series);
    let slowest = |histogram: &str, labels: &str| {
        let slowest = sampled.now.p99(&sampled.before, histogram, labels);
        // If the p99 falls into the last bucket, which has no upper bound, report the bucket's lower bound.
        slowest.map_or(0.0, |slowest| {
            if slowest.upper.is_finite() {
                slowest.upper
            } else {
                slowest.lower
            }
        })
    };
    let round_trips = cluster.members.iter().map(|other| {
        let labels = format!("To=\"{:x}\",", other.id);
        slowest("etcd_network_peer_round_trip_time_seconds", &labels)
    });
    let started = "grpc_server_started_total{";
    let calls = sampled
        .now
        .with_prefix(started)
        .map(|(labels, _)| rate(&format!("{started}{labels}")));
    let clock_offset_seconds = sampled
        .clock_offset_ms()
        .map_or(0.0, |(offset, _)| offset as f64 / 1000.0);
    let certificates = sampled.now.with_prefix("dipper_certificate_ends_seconds{");
    overview::Member {
        is_leader: sampled.status.leader == known.id,
        condition: reported_condition(cluster, known.id, sampled).into(),
        version: sampled.config.as_ref().map_or_default(|start| start.version.clone()),
        started: sampled
            .now
            .get("process_start_time_seconds")
            .map_or(0.0, |started| started - clock_offset_seconds),
        used_bytes: sampled.status.used_bytes,
        quota_bytes: sampled.status.quota_bytes,
        memory_bytes: number("process_resident_memory_bytes") as u64,
        keys: number("etcd_debugging_mvcc_keys_total") as u64,
        leases: number("dipper_leases") as u64,
        watches: number("etcd_debugging_mvcc_watcher_total") as u64,
        revision: number("etcd_debugging_mvcc_current_revision") as i64,
        processor: rate("process_cpu_seconds_total"),
        calls_per_second: calls.sum(),
        changes_per_second: rate("etcd_debugging_mvcc_current_revision"),
        write_seconds: slowest("dipper_proposal_duration_seconds", ""),
        sync_seconds: slowest("etcd_disk_wal_fsync_duration_seconds", ""),
        round_trip_seconds: round_trips.fold(0.0, f64::max),
        certificate_ends: certificates.map(|(_, ends)| ends).reduce(f64::min).unwrap_or_default(),
        backup_age_seconds: backup_age_seconds(sampled),
        load: recent::parse(&sampled.console["load"]),
        ..known
    }
}
