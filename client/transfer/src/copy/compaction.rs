//! Compacts the destination's history. Its clients would do that, but they still use the source, and a watch does not
//! report compactions.

use dipper_client::{Client, Error, ServerError, etcdserverpb::CompactionRequest};

use super::{etcd::ignore_error, target::Target};
use crate::{report, retry::retry};

/// Quota assumed for etcd before 3.6, which does not report it: the default.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

pub struct Compactor {
    /// The destination is known to be compacted at least up to this revision.
    compacted: i64,
    /// Replayed bytes at the last compaction that the quota forced.
    forced_at_bytes: Option<u64>,
}

impl Compactor {
    pub fn new() -> Self {
        Self {
            compacted: 1,
            forced_at_bytes: None,
        }
    }

    /// Compacts the destination as far as the source, and further if an etcd destination is about to fill up. All of
    /// the destination's revisions must have been verified.
    pub async fn run(&mut self, source: &Client, target: &Target, replayed_bytes: u64) -> Result<(), Error> {
        let revision = target.revision();
        if self.compacted >= revision {
            return Ok(());
        }
        if target.is_etcd() && self.needs_space(&target.client, replayed_bytes).await? {
            if self.forced_at_bytes.replace(replayed_bytes).is_none() {
                report::note("the destination uses over 2/3 of its quota, so it keeps less history than the source");
            }
            // Wait until the space is free, so that replay cannot outrun the compaction.
            let request = CompactionRequest {
                revision,
                physical: true,
            };
            self.compact(&target.client, request).await
        } else if is_compacted(source, self.compacted).await? {
            let request = CompactionRequest {
                revision: oldest_readable(source, self.compacted + 1, revision).await?,
                physical: false,
            };
            self.compact(&target.client, request).await
        } else {
            Ok(())
        }
    }

    /// Returns whether etcd's quota calls for a compaction. History counts toward etcd's quota but not toward Dipper's,
    /// so the source may keep more of it than the destination can.
    async fn needs_space(&self, etcd: &Client, replayed_bytes: u64) -> Result<bool, Error> {
        let status = retry(etcd, Client::status).await?;
        let quota = match u64::try_from(status.db_size_quota) {
            Ok(0) => ETCD_QUOTA_BYTES,
            Ok(quota) => quota,
            // A negative quota is unlimited.
            Err(_) => return Ok(false),
        };
        // A compaction scans the whole database, so do not repeat it until there is enough to free.
        let has_grown = self.forced_at_bytes.is_none_or(|at| replayed_bytes - at >= quota / 16);
        Ok(has_grown && status.db_size_in_use.unsigned_abs() > quota / 3 * 2)
    }

    async fn compact(&mut self, destination: &Client, request: CompactionRequest) -> Result<(), Error> {
        let compacted = retry(destination, async |client| client.compact_with(request).await).await;
        ignore_error(&ServerError::Compacted, compacted)?;
        self.compacted = request.revision;
        Ok(())
    }
}

/// Returns the first revision from `low` on that has not been compacted, or `high` if that is earlier.
///
/// A watch from revision 1 would report it in one request, but makes an etcd that was never compacted load its whole
/// history.
async fn oldest_readable(client: &Client, mut low: i64, mut high: i64) -> Result<i64, Error> {
    while low < high {
        let middle = low.midpoint(high);
        if is_compacted(client, middle).await? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

async fn is_compacted(client: &Client, revision: i64) -> Result<bool, Error> {
    match retry(client, async |client| {
        client.get("\0").count_only().revision(revision).await
    })
    .await
    {
        Err(error) if error.row() == Some(&ServerError::Compacted) => Ok(true),
        result => result.map(|_| false),
    }
}
