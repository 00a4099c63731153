//! Looks for evidence that the source of a standby still runs.

use std::{
    slice,
    time::{Duration, Instant},
};

use archive::{Archive, HEARTBEAT_INTERVAL};
use dipper_client::{Error, follow::Custody};
use futures_util::future::join_all;
use proto::Prefixes;
use tokio::time::sleep;

use super::job::Job;
use crate::{
    failure::Failure,
    frontend::{Operator, Site},
    observe::probe_quickly,
    plan::{Cluster, Probe},
    report,
};

/// Time after which a source that has not confirmed its quorum is taken to be lost.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time within which the archive of a lost cluster counts as idle.
const ARCHIVE_AWAITED: Duration = HEARTBEAT_INTERVAL
    .saturating_mul(2)
    .saturating_add(Duration::from_secs(2));
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(500);

const OVERRIDE: &str = "Name the source with --endpoints, or add --force if it cannot come back";

/// Probes the endpoints from which `standby` was filled, and those that the operator has given for the source. Returns
/// the probe that shows the most life. Fails if the source has no known endpoint and is not known to be lost.
pub async fn find(job: &Job<'_, impl Site, impl Operator>, standby: &Probe) -> Result<Probe, Failure> {
    let unobserved = Probe::Silent(Error::Unavailable {
        cause: "the source was not probed".to_owned(),
    });
    let standby = match standby {
        Probe::Up(standby) if standby.custody == Custody::Standby && !job.command.is_forced => standby,
        _ => return Ok(unobserved),
    };
    let recorded = standby
        .filled_from()
        .map_or_default(|fill| fill.source_endpoints.clone());
    let mut endpoints = [&recorded[..], &job.command.source_endpoints].concat();
    endpoints.retain(|endpoint| !job.destination.endpoints().contains(endpoint));
    endpoints.sort();
    endpoints.dedup();
    let mut clients = Vec::new();
    for endpoint in endpoints.iter().map(slice::from_ref) {
        // The destination's credentials are worth trying, because it has the source's users.
        clients.extend([job.source.connect(endpoint)?, job.destination.connect(endpoint)?]);
    }
    let none = Prefixes::default();
    let look = async |client: &dipper_client::Client| probe_quickly(&client.with_deadline(SOURCE_TIMEOUT), &none).await;
    let probes = join_all(clients.iter().map(look)).await;
    // The standby's members may have taken over the source's addresses.
    let is_standby = |probe: &Probe| matches!(probe, Probe::Up(other) if other.id == standby.id && other.fill_id() == standby.fill_id());
    let of_endpoints = probes.chunks(2).filter(|probes| !probes.iter().any(is_standby));
    let life = |probe: &&Probe| match probe {
        Probe::Silent(_) | Probe::Stalled(_) => 0,
        Probe::Rejected(_) => 1,
        Probe::Up(_) => 2,
    };
    let best = of_endpoints.flatten().max_by_key(life);
    if recorded.is_empty() && best.is_none_or(|probe| life(&probe) == 0) {
        match is_archive_written(standby).await {
            Ok(false) => {}
            Ok(true) => {
                return Err(Failure::refused(
                    "the source is not lost: it still writes the archive from which this standby was filled. Switch \
                     with `dipperctl move`, or stop the source first. To open the standby as an independent copy, add \
                     --force",
                ));
            }
            // The archive may be lost together with a source that was named and is silent.
            Err(_) if best.is_some() => {}
            Err(failure) => {
                return Err(failure
                    .context("cannot tell whether the source is lost: ")
                    .advise(OVERRIDE));
            }
        }
    }
    Ok(best.cloned().unwrap_or(unobserved))
}

/// Returns whether a cluster keeps writing the archive from which `standby` was filled.
async fn is_archive_written(standby: &Cluster) -> Result<bool, Failure> {
    let fill = standby.restore.as_ref().filter(|fill| fill.standby.is_some());
    let location = &fill
        .ok_or_else(|| Failure::refused("this standby has not recorded it"))?
        .source;
    let archive = Archive::open(location)?;
    if archive.timelines().await?.is_empty() {
        return Err(Failure::refused(format!("no archive found in {location}")));
    }
    let began = Instant::now();
    let mut has_waited = false;
    while archive.active_timeline(host::unix_ms() as u64).await?.is_some() {
        if began.elapsed() >= ARCHIVE_AWAITED {
            return Ok(true);
        }
        if !std::mem::replace(&mut has_waited, true) {
            report::note(&format!(
                "The archive was written a moment ago. Waiting up to {ARCHIVE_AWAITED:?} to see whether that stops"
            ));
        }
        sleep(ARCHIVE_POLL_INTERVAL).await;
    }
    Ok(false)
}
