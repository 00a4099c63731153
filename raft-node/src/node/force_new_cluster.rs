//! `--force-new-cluster`: after a permanent loss of quorum, one member continues alone with its data.
//!
//! The surviving member's whole log is treated as committed, because any entry may have been acknowledged to a client.
//! An unknown number of acknowledged writes after its last entry are lost. The other members are marked as removed. If
//! one of them returns, it is told to exit instead of serving a divergent history.

use std::sync::Arc;

use api::tls::Tls;
use host::{MemberId, StartError, data_dir::DataDir};
use kv::{RocksEngine, Store};
use proto::node::Membership;
use replica::log::Recovered;
use slog::{Logger, warn};

use super::joining::request_members;
use crate::config::Config;

/// Returns whether this start must force a new cluster. If an earlier start already applied `--force-new-cluster`, the
/// flag is ignored, because it would remove the members added since then. Fails without changing anything if a quorum
/// is still reachable.
pub fn is_due(
    config: &Config,
    data_dir: &DataDir,
    known: &Membership,
    (tls, logger): (Option<&Arc<Tls>>, &Logger),
) -> Result<bool, StartError> {
    if !config.force_new_cluster || data_dir.is_new {
        data_dir.record_forced(false)?;
        return Ok(false);
    }
    if data_dir.was_forced() {
        warn!(
            logger,
            "--force-new-cluster was applied at an earlier start and is now ignored: remove the flag"
        );
        return Ok(false);
    }
    check_quorum_is_lost(known, data_dir.member, tls)?;
    Ok(true)
}

/// Returns the recovered log state with every entry marked as committed.
pub fn all_committed(found: &Recovered) -> Recovered {
    let mut found = found.clone();
    found.hard_state.commit = found.last.index;
    found
}

/// Removes all other members from the cluster, and logs which data may be lost.
pub fn force(data_dir: &DataDir, store: &mut Store<RocksEngine>, logger: &Logger) -> Result<(), StartError> {
    let known = Arc::clone(store.membership());
    let others = known.members.iter().map(|member| MemberId(member.id));
    let others: Vec<String> = others
        .filter(|id| *id != data_dir.member)
        .map(|id| id.to_string())
        .collect();
    let (applied, revision) = (store.applied(), store.view().revision());
    let warning = format!(
        "forcing a one-member cluster (--force-new-cluster): this member has all writes up to revision {revision} \
         (entry {}, term {}). Any later writes that other members acknowledged are lost. Removed: {}",
        applied.index,
        applied.term,
        others.join(", ")
    );
    eprintln!("dipper: {warning}");
    warn!(logger, "{}", warning);
    store.keep_only(data_dir.member.0, doctor::unix_ms() as u64);
    data_dir.record_forced(true)
}

fn check_quorum_is_lost(known: &Membership, own: MemberId, tls: Option<&Arc<Tls>>) -> Result<(), StartError> {
    let others = || known.voters().filter(|voter| voter.id != own.0);
    let urls: Vec<String> = others().flat_map(|voter| voter.peer_urls.clone()).collect();
    let live: Vec<String> = request_members(&urls, tls)
        .filter(|(_, page)| page.as_ref().is_ok_and(|page| page.cluster_id == known.cluster_id))
        .map(|(url, _)| url)
        .collect();
    let answering: Vec<String> = others()
        .filter_map(|voter| voter.peer_urls.iter().find(|url| live.contains(url)).cloned())
        .collect();
    if !answering.is_empty() && answering.len() + 1 > known.voters().count() / 2 {
        return Err(StartError::quorum_reachable(&answering));
    }
    Ok(())
}
