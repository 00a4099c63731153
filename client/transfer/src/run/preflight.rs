//! Makes the checks before a move or a fill, describes the move, and asks the operator. This changes nothing.

use dipper_client::{Client, follow::MoveStatusRequest};
use futures_util::future::join_all;
use proto::Prefixes;

use super::job::Job;
use crate::{
    checks::{
        self, Check, alarms,
        destination::{self, Demand},
        kubernetes,
    },
    copy::{arrival::measure, fill::Fill, leases},
    failure::Failure,
    frontend::{Operator, Question, Site},
    plan::{Cluster, Intent, Probe, Refusal, Route, earlier_moves},
    report,
    requests::{self, endpoints},
    retry::retry,
};

/// Makes all checks for a command that takes `route` between these two clusters.
pub async fn check(
    job: &Job<'_, impl Site, impl Operator>,
    route: Route,
    (from, to): (&Cluster, &Cluster),
) -> Result<(), Failure> {
    let (source, destination) = (job.source.client()?, job.destination.client()?);
    let prefixes = &job.command.prefixes;
    destination::is_distinct(&source, &destination).await?;
    destination::one_cluster(job.source).await?;
    destination::one_cluster(job.destination).await?;
    if !prefixes.is_empty() {
        checks::arrival::is_closable(&source, prefixes).await?;
    }
    if route == Route::Arrival {
        return check_arrival(job, from, to).await;
    }
    let is_move = job.command.intent == Intent::Move;
    let is_watched = is_move
        && kubernetes::check_resources(&source, &destination, prefixes)
            .await?
            .are_watched();
    if route == Route::Fill {
        let fill = Fill::new(job.destination, prefixes, &job.skipped).await?;
        fill.check(&source).await?;
    }
    if !is_move {
        for prefix in &from.empty_prefixes {
            let prefix = prefix.escape_ascii();
            report::note(&format!(
                "Warning: the source has no key with the prefix \"{prefix}\". Check its spelling"
            ));
        }
        return Ok(());
    }
    check_switch(job, from.is_etcd()).await?;
    if prefixes.is_empty() {
        describe_whole(&source, &destination, route, from, to).await?;
        return ask(job, Question::MoveAll).await;
    }
    if is_watched && is_unwatched(job.destination, prefixes).await {
        report::note(&format!(
            "Warning: no client watches {prefixes} on the destination, so no API server is prepared. After the switch, \
             these resources are unavailable until one has started with the override. To prepare one, run `dipperctl \
             follow` first (docs/operate/split.md#prepare-an-api-server)"
        ));
        ask(job, Question::MoveUnwatched).await?;
    }
    Ok(())
}

/// Returns the failure for a `refusal`, or for a more likely cause that the probes could not show.
pub async fn explain(job: &Job<'_, impl Site, impl Operator>, refusal: Refusal, from: &Probe, to: &Probe) -> Failure {
    let cause = async {
        let source = job.source.client()?;
        if let (Probe::Up(from), Probe::Up(to)) = (from, to)
            && from.id == to.id
        {
            destination::is_distinct(&source, &job.destination.client()?).await?;
        }
        if matches!(refusal, Refusal::EmptyPrefix(_)) {
            kubernetes::check_movable(&source, &job.command.prefixes).await?;
        }
        Ok(())
    };
    cause.await.err().unwrap_or_else(|| refusal.into())
}

/// Makes the checks that must also hold at the end of the copy into a standby or an etcd.
pub async fn check_switch(job: &Job<'_, impl Site, impl Operator>, is_from_etcd: bool) -> Result<(), Failure> {
    let (source, destination) = (job.source.client()?, job.destination.client()?);
    if is_from_etcd {
        let stays_closed = checks::etcd::stays_closed(job.source);
        job.skipped.unless(Check::Quota, stays_closed).await?;
    }
    if requests::status(&destination).await?.header.is_none() {
        return Ok(());
    }
    let has_own_archive = destination::has_own_archive(&destination);
    job.skipped.unless(Check::Archive, has_own_archive).await?;
    let demand = Demand {
        leases: leases::count(&source, &job.command.prefixes).await?,
        ..Demand::default()
    };
    destination::has_capacity(job.destination, demand, &job.skipped).await
}

async fn describe_whole(
    source: &Client,
    destination: &Client,
    route: Route,
    from: &Cluster,
    to: &Cluster,
) -> Result<(), Failure> {
    // etcd visits every key to count them, so this reports the size instead.
    let size = retry(source, Client::status).await?.db_size_in_use.unsigned_abs();
    let state = match route {
        Route::Fill if to.is_unwritten => "is empty".to_owned(),
        Route::Fill => "is a standby whose keys are replaced".to_owned(),
        Route::Etcd => format!("is an etcd at revision {}", to.revision),
        Route::Standby | Route::Arrival => format!("is a standby at revision {}", to.revision),
    };
    report::note(&format!(
        "All keys ({}, at revision {}) move from cluster {:x} at {} to cluster {:x} at {}, which {state}. The source \
         then stays closed",
        display::bytes(size),
        from.revision,
        from.id,
        endpoints(source),
        to.id,
        endpoints(destination)
    ));
    Ok(())
}

/// Checks that a cluster that is in use can take the prefixes.
async fn check_arrival(job: &Job<'_, impl Site, impl Operator>, from: &Cluster, to: &Cluster) -> Result<(), Failure> {
    let (source, destination) = (job.source.client()?, job.destination.client()?);
    let prefixes = &job.command.prefixes;
    let earlier = earlier_moves(from, to, prefixes)?;
    let is_repeated = to.arrival_from(from, prefixes).is_some();
    for moved in &earlier.elsewhere {
        report::note(&format!(
            "Warning: {} left the destination for cluster {:x} at {}, which is not this source. Make sure that it no \
             longer serves them",
            Prefixes::from(&moved.prefixes[..]),
            moved.destination_id,
            moved.destination
        ));
    }
    let returning = Prefixes::new(earlier.returning);
    kubernetes::check_return(&source, &destination, prefixes, &returning).await?;
    for prefix in prefixes.as_slice() {
        if !is_repeated && !returning.contains(prefix) {
            checks::arrival::has_no_key(&destination, prefix).await?;
        }
    }
    let (keys, bytes) = measure(&source, prefixes).await?;
    let has_own_archive = destination::has_own_archive(&destination);
    job.skipped.unless(Check::Archive, has_own_archive).await?;
    alarms::check_destination(&destination).await?;
    let added_bytes = if is_repeated { 0 } else { bytes };
    checks::arrival::can_take(&source, job.destination, prefixes, added_bytes, &job.skipped).await?;
    if is_repeated {
        report::note("the destination has an unfinished copy of these keys; starting over");
        return Ok(());
    }
    let old_copy = if earlier.copies.is_empty() {
        ""
    } else {
        " Its old copy of them is deleted first."
    };
    report::note(&format!(
        "{keys} keys ({}) move into cluster {:x} at {}, which is in use.{old_copy} They get new revisions, so their \
         clients must list them again. During the copy, that cluster serves no key with {prefixes}",
        display::bytes(bytes),
        to.id,
        endpoints(&destination),
    ));
    ask(job, Question::MoveInto).await
}

/// Returns whether the members of `site` that respond all report that no client watches `prefixes`.
async fn is_unwatched(site: &impl Site, prefixes: &Prefixes) -> bool {
    let request = MoveStatusRequest {
        prefixes: prefixes.as_slice().to_vec(),
    };
    let members = site.members().await.unwrap_or_default();
    let clients = members.iter().filter_map(|member| member.client.as_ref());
    let statuses = join_all(clients.map(|client| client.move_status(&request))).await;
    statuses.iter().flatten().all(|status| status.watches == Some(0))
}

async fn ask(job: &Job<'_, impl Site, impl Operator>, question: Question) -> Result<(), Failure> {
    if job.command.is_dry_run {
        return Ok(());
    }
    job.operator.confirm(question).await
}
