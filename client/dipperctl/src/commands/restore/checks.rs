//! Checks that a running cluster can take a backup, before anything is changed.

use std::{collections::BTreeMap, time::Duration};

use dipper_client::{Client, Code, Error, restore::RestoreStatusResponse};
use display::bytes;
use futures_util::future::join_all;
use proto::recovery::{MakePlan, RecoverRequest, recover_request::Step};

use crate::{
    args::global::Global,
    commands::doctor::sample_cluster,
    failure::{Exit, Failure},
    output::print_note,
    support::{filling::is_cleared, member_clients::member_clients},
};

/// Time after which an endpoint that has not named its cluster is taken to be down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a member to read its archive, which it gives up after 10 s.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15);

/// Fails if the endpoints belong to different clusters, as they may in an outdated list.
pub async fn one_cluster(global: &Global) -> Result<(), Failure> {
    // This asks for a password, if at all, only once.
    global.client()?;
    let ids = global.endpoints.iter().map(async |endpoint| {
        let client = global.client_of(&[endpoint]).ok()?.with_deadline(STATUS_TIMEOUT);
        Some((client.status().await.ok()?.header?.cluster_id, endpoint))
    });
    let clusters: BTreeMap<u64, &String> = join_all(ids).await.into_iter().flatten().collect();
    if clusters.len() <= 1 {
        return Ok(());
    }
    let listed = clusters
        .iter()
        .map(|(id, endpoint)| format!("{endpoint} is in {id:016x}"));
    Err(refusal(format!(
        "the endpoints belong to different clusters: {}. Name the members of one",
        listed.collect::<Vec<_>>().join(", and ")
    )))
}

/// Fails if the cluster is in a state that a restore must not end.
pub async fn is_replaceable(client: &Client, status: &RestoreStatusResponse) -> Result<(), Failure> {
    if status.follows && !is_cleared(status) {
        return Err(refusal(
            "this cluster is a standby of another one. To restore into it, open it first with `dipperctl follow --end`",
        ));
    }
    if status
        .moves
        .iter()
        .flat_map(|table| &table.moves)
        .any(|moved| !moved.is_finished)
    {
        return Err(refusal(
            "a move of prefixes is unfinished. Finish or abandon it first; `dipperctl doctor` has the commands",
        ));
    }
    if is_cleared(status) {
        return Ok(());
    }
    match client.get("\0").count_only().await {
        Err(Error::Server {
            code: Code::DataLoss, ..
        }) => Err(refusal(
            "the alarm CORRUPT has closed this cluster. If `dipperctl move` raised it, the keys are in another cluster \
             now: restore that one. If the members' data differs, use `dipperctl snapshot restore`",
        )),
        read => Ok(read.map(drop)?),
    }
}

/// Fails unless every member's quota, and the disks of a quorum, can hold keys of `live_bytes` in place of the present
/// ones. Warns of the members that will catch up later.
pub async fn has_space(global: &Global, status: &RestoreStatusResponse, live_bytes: u64) -> Result<(), Failure> {
    let members = member_clients(global).await?;
    let cluster = sample_cluster(global, &members, Duration::ZERO).await?;
    // Compactions of the storage need some more.
    let needed = live_bytes / 4 * 5;
    let mut lacks = Vec::new();
    let mut ready_voters = 0;
    for member in &cluster.members {
        let name = display::escape(&member.name);
        let Ok(report) = &member.report else {
            lacks.push(format!("{name} is unreachable"));
            continue;
        };
        let quota = report.status.quota_bytes;
        if quota > 0 && live_bytes >= quota {
            return Err(refusal(format!(
                "the backup's keys take {}, but the quota of {name} is {}. Raise --quota-backend-bytes on all members",
                bytes(live_bytes),
                bytes(quota)
            )));
        }
        let headroom = report.now.get("dipper_disk_headroom_bytes");
        match headroom.map(|headroom| headroom as u64 + status.live_bytes) {
            Some(available) if available < needed => lacks.push(format!(
                "{name} has room for {} of the {} needed",
                bytes(available),
                bytes(needed)
            )),
            _ => ready_voters += usize::from(!member.is_learner),
        }
    }
    let voters = cluster.members.iter().filter(|member| !member.is_learner).count();
    if ready_voters <= voters / 2 {
        return Err(refusal(format!(
            "no quorum can take the backup: {}. Free or add disk space, and start the members that are down",
            lacks.join(", and ")
        )));
    }
    for lack in lacks {
        print_note(&format!(
            "Warning: {lack}. It gets the restored data once that is fixed"
        ));
    }
    Ok(())
}

/// Returns the highest revision in the members' own archive, which may be that of a lost cluster. It is 0 if no member
/// reports one. The plan of a recovery has it, and changes nothing.
pub async fn archived_revision(global: &Global) -> i64 {
    let plan = async |endpoint: &String| {
        let client = global.client_of(&[endpoint]).ok()?;
        let header = client.with_deadline(STATUS_TIMEOUT).status().await.ok()?.header?;
        let request = RecoverRequest {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            step: Some(Step::Plan(MakePlan::default())),
        };
        client.with_deadline(PLAN_TIMEOUT).recover(&request).await.ok()?.plan
    };
    for endpoint in &global.endpoints {
        if let Some(plan) = plan(endpoint).await {
            return plan.highest_revision;
        }
    }
    0
}

fn refusal(text: impl Into<String>) -> Failure {
    Failure::new(Exit::Error, text)
}
