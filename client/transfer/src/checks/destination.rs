//! Checks that a running cluster can take the keys of a move, a fill or a restore.

use std::{collections::BTreeMap, slice, time::Duration};

use dipper_client::{
    Client, Error,
    restore::{RestoreStatusRequest, RestoreStatusResponse},
};
use display::bytes;
use futures_util::future::join_all;

use super::skipped::{Check, Skipped};
use crate::{
    failure::{Cause, Failure},
    frontend::{Member, Site},
    last_release, report, requests,
    retry::retry,
};

/// Time after which an endpoint that has not named its cluster is taken to be down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a member to read its archive, which it gives up after 10 s.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a cluster is to hold afterwards.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// The bytes that count against the quota.
    pub live_bytes: u64,
    /// The disk space that the step needs beyond what it frees.
    pub disk_bytes: u64,
    pub leases: u64,
    /// Whether the step makes the store smaller, so that it may use the disk space that is kept for deletes.
    pub is_shrinking: bool,
    /// Whether the cluster has held these keys before, so that it may take them even beyond its quota.
    pub may_exceed_quota: bool,
}

impl Demand {
    /// Returns the demand of keys and leases that replace those of the cluster with `status`.
    pub fn replacing(status: &RestoreStatusResponse, live_bytes: u64, leases: u64) -> Self {
        Self {
            live_bytes,
            // Compactions of the storage need some more.
            disk_bytes: (live_bytes / 4 * 5).saturating_sub(status.live_bytes),
            leases,
            ..Self::default()
        }
    }
}

/// Fails if the endpoints belong to different clusters, as they may in an outdated list.
pub async fn one_cluster(site: &impl Site) -> Result<(), Failure> {
    // This asks for a password, if at all, only once.
    site.client()?;
    let ids = site.endpoints().iter().map(async |endpoint| {
        let client = site.connect(slice::from_ref(endpoint)).ok()?;
        let status = client.with_deadline(STATUS_TIMEOUT).status().await.ok()?;
        Some((status.header?.cluster_id, endpoint))
    });
    let clusters: BTreeMap<u64, &String> = join_all(ids).await.into_iter().flatten().collect();
    if clusters.len() <= 1 {
        return Ok(());
    }
    let listed = clusters
        .iter()
        .map(|(id, endpoint)| format!("{endpoint} is in {id:016x}"));
    Err(Failure::refused(format!(
        "the endpoints belong to different clusters: {}. Name the members of one",
        listed.collect::<Vec<_>>().join(", and ")
    )))
}

/// Fails if both clients reach the same cluster, which a move would make unwritable. Compares member lists, because
/// etcd derives cluster IDs from flags and two clusters can share one.
pub(crate) async fn is_distinct(source: &Client, destination: &Client) -> Result<(), Failure> {
    if retry(source, Client::member_list).await?.members == retry(destination, Client::member_list).await?.members {
        return Err(Cause::Arguments("--endpoints and the destination name the same cluster".to_owned()).into());
    }
    Ok(())
}

/// Fails unless the limits of every member that responds, and the disks of a quorum, meet `demand`. Warns of the members
/// that will catch up later.
pub async fn has_capacity(site: &impl Site, demand: Demand, skipped: &Skipped) -> Result<(), Failure> {
    let members = site.members().await?;
    let limits = join_all(members.iter().map(limits_of)).await;
    let mut lacks = Vec::new();
    let mut ready_voters = 0;
    for (member, limits) in members.iter().zip(limits) {
        let name = display::escape(&member.name);
        let Some((quota, status)) = limits else {
            lacks.push(format!("{name} is unreachable"));
            continue;
        };
        if quota > 0 && demand.live_bytes >= quota {
            let text = format!(
                "the keys take {}, but the quota of {name} is {}",
                bytes(demand.live_bytes),
                bytes(quota)
            );
            if !demand.may_exceed_quota {
                return Err(Failure::refused(text).advise("Raise --quota-backend-bytes on all members"));
            }
            report::note(&format!(
                "Warning: {text}. It will refuse puts until you delete keys or raise that"
            ));
        }
        if (1..=demand.leases).contains(&status.leases_max) && !skipped.0.contains(&Check::Leases) {
            return Err(Check::Leases.refusal(format!(
                "the cluster would have {} leases, but {name} refuses every grant from {} on. Raise --memory-budget on \
                 all members",
                demand.leases, status.leases_max
            )));
        }
        let reserve = if demand.is_shrinking {
            status.delete_room_bytes
        } else {
            0
        };
        match status.disk_headroom_bytes.map(|headroom| headroom.max(reserve)) {
            Some(available) if available < demand.disk_bytes => lacks.push(format!(
                "{name} has room for {} of the {} needed",
                bytes(available),
                bytes(demand.disk_bytes)
            )),
            _ => ready_voters += usize::from(!member.is_learner),
        }
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if ready_voters <= voters / 2 && !skipped.0.contains(&Check::Space) {
        return Err(Check::Space.refusal(format!(
            "no quorum can take the keys: {}. Free or add disk space, and start the members that are down",
            lacks.join(", and ")
        )));
    }
    for lack in lacks {
        report::note(&format!("Warning: {lack}. It gets the keys once that is fixed"));
    }
    Ok(())
}

/// Returns a member's quota, which is 0 without one, and its status.
async fn limits_of(member: &Member) -> Option<(u64, RestoreStatusResponse)> {
    let client = member.client.as_ref()?;
    let (general, mut status) =
        tokio::try_join!(client.status(), client.restore_status(RestoreStatusRequest::default())).ok()?;
    last_release::complete(client, &mut status).await.ok()?;
    Some((u64::try_from(general.db_size_quota).unwrap_or(0), status))
}

/// Fails if a running cluster writes to the destination's `--backup-to`. Equal flags do not show that, because one path
/// can lead to different disks, and different paths to one. So a member of the destination reads its own archive.
pub(crate) async fn has_own_archive(destination: &Client) -> Result<(), Failure> {
    let unknown = |why: &str| {
        Check::Archive.refusal(format!(
            "cannot tell whether another cluster writes to the destination's archive: {why}"
        ))
    };
    let mut status = archive_status(destination).await?;
    let completed = last_release::complete(destination, &mut status).await;
    completed.map_err(|error| unknown(&error.to_string()))?;
    let archive = status.archive.unwrap_or_default();
    match archive.shared_with {
        _ if !archive.error.is_empty() => Err(unknown(&archive.error)),
        Some(id) => Err(Failure::refused(format!(
            "another cluster is writing the timeline {id:016x} to the destination's archive, so a restore could not \
             tell the two apart. Give the destination's members their own --backup-to, and restart them"
        ))),
        None => Ok(()),
    }
}

/// Returns the highest revision in the members' own archive, which may be that of a lost cluster. It is 0 without one.
pub async fn archived_revision(site: &impl Site) -> Result<i64, Failure> {
    let mut why = String::new();
    for endpoint in site.endpoints() {
        let client = site.connect(slice::from_ref(endpoint))?;
        match archived_revision_at(&client).await {
            Ok(Ok(revision)) => return Ok(revision),
            Ok(Err(unreadable)) => why = unreadable,
            Err(error) if why.is_empty() => why = error.to_string(),
            Err(_) => {}
        }
    }
    Err(Failure::refused(format!(
        "cannot read the highest revision of the cluster's archive, so the restore could repeat revisions: {why}. Fix \
         the archive, or add --bump-above with the highest revision that clients may have seen"
    )))
}

/// Asks one member. The inner error is that of its archive.
async fn archived_revision_at(member: &Client) -> Result<Result<i64, String>, Error> {
    // A member that is down must not take the archive's timeout.
    member.with_deadline(STATUS_TIMEOUT).status().await?;
    let member = member.with_deadline(ARCHIVE_TIMEOUT);
    let status = member.restore_status(archive_request()).await?;
    if last_release::has_sent(&status) {
        return last_release::archived_revision(&member).await.map(Ok);
    }
    let archive = status.archive.unwrap_or_default();
    Ok(if archive.error.is_empty() {
        Ok(archive.highest_revision)
    } else {
        Err(archive.error)
    })
}

async fn archive_status(client: &Client) -> Result<RestoreStatusResponse, Error> {
    let patient = client.with_deadline(client.deadline().max(ARCHIVE_TIMEOUT));
    requests::status_with(&patient, archive_request()).await
}

fn archive_request() -> RestoreStatusRequest {
    RestoreStatusRequest {
        checks_archive: true,
        ..RestoreStatusRequest::default()
    }
}
