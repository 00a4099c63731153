//! Refuses to open a destination that would write to another cluster's archive.
//!
//! Equal flags do not show that, because one path can lead to different disks, and different paths to one. So the
//! destination's members look at their own archive, and report it in a metric.

use dipper_client::Client;
use doctor::Metrics;

use crate::failure::{Exit, Failure};

/// Fails if a running cluster writes to the destination's `--backup-to`. etcd and 0.6 do not report that.
pub async fn check(destination: &Client) -> Result<(), Failure> {
    let page = destination.page("/metrics").await.unwrap_or_default();
    let Some(id) = Metrics::parse(&page).archive_shared_with() else {
        return Ok(());
    };
    let text = format!(
        "another cluster is writing the timeline {id:016x} to the destination's archive, so a restore could not tell \
         the two apart. Give the destination's members their own --backup-to, and restart them"
    );
    Err(Failure::new(Exit::Error, text))
}
