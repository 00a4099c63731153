//! Decides whether an empty member with manual membership founds its cluster closed. Otherwise members that have lost
//! their volumes would serve an empty store, which Kubernetes takes for the deletion of everything.
//!
//! | the archive | a peer runs the cluster of these flags | no peer does |
//! |---|---|---|
//! | has no data of a member at these peer URLs | open | open |
//! | has such data | as that peer | closed |
//! | is unreadable | as that peer | the start is refused |
//!
//! The cluster ID shows the decision, so founders that disagree refuse each other.

use std::time::Duration;

use archive::{Archive, Error};
use host::{Cause, ClusterId, MemberId, StartError, data_dir::holds_member};
use slog::{Logger, warn};

use super::{
    archive_storage::within,
    joining::{JoinUrls, request_members},
};
use crate::{
    config::{ClusterState, Config},
    peer::Credentials,
};

/// Maximum time for reading the archive's timelines.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets `--await-restore` if this member is about to found a cluster whose earlier data is in the archive.
pub fn close_beside_archive(config: &mut Config, credentials: &Credentials, logger: &Logger) -> Result<(), StartError> {
    let is_founder = config.initial_cluster_state == ClusterState::New && !holds_member(&config.data_dir);
    let Some((archive, _)) = &config.archive else {
        return Ok(());
    };
    if !is_founder || config.awaits_restore_above.is_some() {
        return Ok(());
    }
    let has_data = within(archive, ARCHIVE_TIMEOUT, has_data_of(archive, config));
    if has_data == Ok(false) {
        return Ok(());
    }
    let others = JoinUrls::of(config, credentials).others;
    let peers = request_members(&others, credentials).filter_map(|(_, page)| page.ok());
    let running: Vec<ClusterId> = peers.map(|page| ClusterId(page.cluster_id)).collect();
    let ids: Vec<MemberId> = config.initial_cluster.iter().map(|member| member.id).collect();
    // The peers may have founded the cluster long ago, and then written the archive.
    if running.contains(&ClusterId::of_initial(&ids)) {
        return Ok(());
    }
    if let Err(error) = has_data
        && !running.contains(&ClusterId::of_closed(&ids, 0))
    {
        let text = format!(
            "cannot use --backup-to: {error}. This member is empty, and must first check that the archive holds no \
             earlier data of its cluster. Fix the storage, or found the cluster without --backup-to and add it later"
        );
        return Err(StartError::new(Cause::Unusable, text));
    }
    warn!(logger, "this member is empty, but its archive holds the cluster's data: founding it closed, for `dipperctl restore`";
        "archive" => archive.name());
    config.awaits_restore_above = Some(0);
    Ok(())
}

/// Returns whether a timeline has data of a member at one of the peer URLs in `--initial-cluster`.
async fn has_data_of(archive: &Archive, config: &Config) -> Result<bool, Error> {
    for timeline in archive.timelines().await? {
        let listed = timeline.peer_urls().await?;
        let mut urls = config.initial_cluster.iter().flat_map(|member| &member.peer_urls);
        if urls.any(|url| listed.contains(url.as_str())) && timeline.highest_revision().await? > 1 {
            return Ok(true);
        }
    }
    Ok(false)
}
