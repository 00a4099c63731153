//! Tells the backups of a cluster from those of another.
//!
//! A cluster's ID changes with `snapshot restore`, and a snapshot file does not have it. Members are the evidence instead:
//! one with the same ID or peer URL makes the backup the cluster's own.

use std::collections::BTreeSet;

use archive::Timeline;
use dipper_client::etcdserverpb::Member;
use host::snapshots::SnapshotFile;

use crate::failure::Failure;

/// Number of peer URLs that name a cluster in a message.
const NAMED_URLS_MAX: usize = 5;

/// A running cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub id: u64,
    pub members: Vec<Member>,
}

/// The cluster that has written a backup.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// Whether it is the running cluster, or one that this has replaced.
    pub is_own: bool,
    peer_urls: BTreeSet<String>,
    timeline: Option<u64>,
}

impl Origin {
    pub fn of_file(file: &SnapshotFile, cluster: &Cluster) -> Result<Self, Failure> {
        let members = kv::backup::members_in(&file.open()?)?;
        let has_id = |id: u64| cluster.members.iter().any(|own| own.id == id);
        let is_listed = members.iter().any(|member| has_id(member.id));
        let peer_urls = members.into_iter().flat_map(|member| member.peer_urls).collect();
        Ok(Self {
            is_own: is_listed || cluster.has_url_in(&peer_urls),
            peer_urls,
            timeline: None,
        })
    }

    pub async fn of_timeline(timeline: &Timeline, cluster: &Cluster) -> Result<Self, Failure> {
        let peer_urls = timeline.peer_urls().await?;
        Ok(Self {
            is_own: cluster.has_url_in(&peer_urls) || timeline.leads_to(cluster.id).await?,
            peer_urls,
            timeline: Some(timeline.id()),
        })
    }

    pub fn describe(&self) -> String {
        let mut text = if self.is_own { "this cluster" } else { "ANOTHER CLUSTER" }.to_owned();
        if let Some(id) = self.timeline {
            text = format!("timeline {id:016x} of {text}");
        }
        if self.is_own || self.peer_urls.is_empty() {
            return text;
        }
        let urls: Vec<&str> = self.peer_urls.iter().take(NAMED_URLS_MAX).map(String::as_str).collect();
        format!("{text}, with members at {}", display::escape(&urls.join(", ")))
    }
}

impl Cluster {
    fn has_url_in(&self, urls: &BTreeSet<String>) -> bool {
        let mut own = self.members.iter().flat_map(|member| &member.peer_ur_ls);
        own.any(|url| urls.contains(url))
    }
}
