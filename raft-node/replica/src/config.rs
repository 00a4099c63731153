//! Builds the raft-rs configuration. The raft-rs defaults are unsafe for production: one entry per message, no
//! pre-vote, and no size limits.

use raft::Config;

use super::replica::ReplicaConfig;
use crate::limits;

impl ReplicaConfig {
    pub(super) fn raft(&self, applied: u64) -> Config {
        Config {
            id: self.id,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: limits::APPEND_BYTES_MAX,
            max_inflight_msgs: limits::APPENDS_IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: !kv::mutants::is("removed-are-heard"),
            min_election_tick: self.election_ticks,
            // The replica chooses each timeout itself. See `election.rs`.
            max_election_tick: usize::MAX,
            // With `batch_append`, raft-rs can send an append whose entries have an index gap. See `step_raft`.
            batch_append: false,
            // Under load, followers learn the commit index from the next append. See `announce_commit`.
            skip_bcast_commit: true,
            max_uncommitted_size: limits::UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: limits::COMMITTED_BYTES_PER_READY_MAX,
            ..Config::default()
        }
    }
}
