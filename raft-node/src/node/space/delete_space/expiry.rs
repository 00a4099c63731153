//! Postpones the expiry of a lease whose deletes do not fit on the disks of a quorum. Other leases still expire.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use kv::Deletion;
use proto::Error;
use replica::{Answer, Input, limits::LEASES_EXPIRED_PER_ENTRY_MAX};
use slog::warn;
use tokio::time::{Instant, sleep};

use super::DeleteSpace;
use crate::{limits::SPACE_POLL_EVERY, node::Node};

/// Interval at which postponed leases are measured again.
const RETRY_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Expiry {
    postponed: HashSet<i64>,
}

/// Chooses the leases that expire, for as long as deleting all keys would not fit.
pub async fn run(node: Arc<Node>, space: Arc<DeleteSpace>) {
    let (mut expiry, mut retried_at) = (Expiry::default(), Instant::now());
    loop {
        let is_short = space.room() < space.all_keys.load(Relaxed);
        node.published.holds_expiry.store(is_short, Relaxed);
        // After an error, the leases are still due in the next round.
        if is_short && expiry.run_round(&node, &space).await.unwrap_or(false) {
            continue;
        }
        if retried_at.elapsed() >= RETRY_EVERY {
            let count = expiry.postponed.len() as u64;
            space.postponed_leases.store(count, Relaxed);
            if let Some(id) = expiry.postponed.iter().min() {
                warn!(node.logger, "leases cannot expire, because no quorum has the disk space to delete their keys: \
                    compact and delete the keys in steps, or enlarge the disks";
                    "leases" => expiry.postponed.len(), "first" => format!("{id:016x}"));
            }
            (expiry.postponed, retried_at) = (HashSet::new(), Instant::now());
        }
        sleep(SPACE_POLL_EVERY).await;
    }
}

impl Expiry {
    /// Measures one entry's worth of due leases, and expires those that fit. Returns whether more may be due.
    async fn run_round(&mut self, node: &Node, space: &DeleteSpace) -> Result<bool, Error> {
        let deadline = Instant::now() + node.limits.request_timeout;
        let expire = |ids| node.query(deadline, |waiter, _| Input::ExpireLeases { ids, waiter });
        let Answer::Leases(mut due) = expire(Vec::new()).await? else {
            unreachable!("the response lists leases")
        };
        due.retain(|id| !self.postponed.contains(id));
        due.truncate(LEASES_EXPIRED_PER_ENTRY_MAX);
        if due.is_empty() {
            return Ok(false);
        }
        let (view, has_more) = (
            node.read_index(deadline).await?,
            due.len() == LEASES_EXPIRED_PER_ENTRY_MAX,
        );
        let sizes = due
            .into_iter()
            .map(move |id| (id, view.delete_bytes(&Deletion::Lease(id))));
        let (mut fitting, mut claims) = (Vec::new(), Vec::new());
        for (id, bytes) in node.blocking(|| sizes.collect::<Vec<_>>()).await? {
            if let Ok(claim) = space.claim(bytes) {
                claims.push(claim);
                fitting.push(id);
            } else {
                self.postponed.insert(id);
            }
        }
        expire(fitting).await?;
        // Keep the claims until the deletes are applied, so that the measured room includes them.
        let status = || node.published.status.load_full();
        sleep(2 * replica::limits::TICK).await;
        let proposed = status();
        while status().raft.applied < proposed.raft.last_index && status().raft.term == proposed.raft.term {
            sleep(replica::limits::TICK).await;
        }
        Ok(has_more)
    }
}
