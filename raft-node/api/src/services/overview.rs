//! The Overview service: reports the status of all members and any problems. The diagnosis comes from the `doctor`
//! crate, which `dipperctl` also uses.

use doctor::{Cluster, MemberReport, Verdict};
use proto::{
    Error,
    overview::{self, Finding, LookRequest, LookResponse},
};

use crate::{member::Member, rpc::caller::Caller};

pub async fn look<M: Member>(member: &M, _: LookRequest, _: &Caller) -> Result<LookResponse, Error> {
    let cluster = member.cluster_overview().await;
    Ok(LookResponse {
        findings: doctor::findings(&cluster).into_iter().map(finding).collect(),
        members: cluster
            .members
            .iter()
            .map(|one| member_overview(&cluster, one))
            .collect(),
        asked: member.identity().member_id,
    })
}

fn finding(found: doctor::Finding) -> Finding {
    let verdict = match found.verdict {
        Verdict::Ok => overview::Verdict::Well,
        Verdict::Advice => overview::Verdict::Advice,
        Verdict::Bad => overview::Verdict::Bad,
    };
    Finding {
        about: found.check.to_owned(),
        verdict: verdict.into(),
        text: found.text,
        mend: found.fixes,
    }
}

fn member_overview(cluster: &Cluster, member: &doctor::Member) -> overview::Member {
    let known = overview::Member {
        id: member.id,
        name: member.name.clone(),
        endpoint: member.endpoint.clone(),
        is_learner: member.is_learner,
        ..overview::Member::default()
    };
    match &member.report {
        Ok(sampled) => with_metrics(known, cluster, sampled),
        Err(why) => overview::Member {
            silent: why.clone(),
            ..known
        },
    }
}

fn with_metrics(known: overview::Member, cluster: &Cluster, sampled: &MemberReport) -> overview::Member {
    let number = |series: &str| sampled.now.get(series).unwrap_or_default();
    let rate = |series: &str| sampled.increase(series) / cluster.sample_interval.as_secs_f64().max(0.001);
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
    let certificates = sampled.now.with_prefix("dipper_certificate_ends_seconds{");
    overview::Member {
        is_leader: sampled.status.leader == known.id,
        version: sampled
            .config
            .as_ref()
            .map(|start| start.version.clone())
            .unwrap_or_default(),
        started: number("process_start_time_seconds"),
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
        backup_age_seconds: number("dipper_backup_age_seconds"),
        ..known
    }
}
