//! Stages a state in a standby, and commits it in place of the standby's keys. `kv`'s `apply::restore::refill` has the steps.

use std::time::Duration;

use dipper_client::{
    Client,
    restore::{Phase, RestoreClose, RestorePrepare, RestoreStage, RestoreStatusResponse, StagedChunk, Step},
};
use futures_util::{StreamExt, TryStreamExt};
use kv::{RocksEngine, backup::Loads};
use proto::node::{Place, RefillCommit, SourceMark};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    failure::Failure,
    report::{self, Unit},
    requests,
    restore::{Restoring, plan::DROPPED_AFTER},
};

/// Number of concurrent chunks. They overlap reading, replicating and applying.
const CHUNKS_IN_FLIGHT: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state that replaces a standby's.
pub struct Refill {
    pub loads: Loads<RocksEngine>,
    pub keys: u64,
    /// Its position in the source. The index is 0 unless it comes from an archive.
    pub place: Place,
    pub revision: i64,
    pub close: RestoreClose,
    pub mark: Option<SourceMark>,
}

impl Refill {
    /// Refills the standby with `status`, and waits until it serves again. A failure leaves it in its old or its new state.
    pub async fn run(self, standby: &Client, status: &RestoreStatusResponse) -> Result<(), Failure> {
        let restoring = Restoring::new(standby);
        let prepare = RestorePrepare {
            previous_id: status.staging.as_ref().map_or(0, |staging| staging.id),
            timeout_ms: DROPPED_AFTER.as_millis() as u64,
            refill_revision: self.revision,
        };
        restoring.prepare(prepare).await?;
        let commit = restoring.with_heartbeats(Box::pin(self.upload(&restoring))).await?;
        restoring.step(Step::CommitRefill(Box::new(commit))).await?;
        while (requests::status(standby).await?.restore).is_some_and(|fill| fill.phase() == Phase::Swapping) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Stages all loads, and returns their commit.
    async fn upload(self, restoring: &Restoring) -> Result<RefillCommit, Failure> {
        let mut loads = self.loads;
        let (sender, receiver) = mpsc::channel(1);
        let reader = spawn_blocking(move || {
            while let Some(load) = loads.next_leases().or_else(|| loads.next_keys()) {
                // The receiver is gone only after a failure.
                sender.blocking_send(load).ok()?;
            }
            Some(loads.into_open())
        });
        let send = async |(number, load): (usize, proto::node::RestoreLoad)| {
            let keys = load.keys.len() as u64;
            let chunk = StagedChunk {
                load: Some(load),
                ..StagedChunk::default()
            };
            let stage = RestoreStage {
                number: number as u64,
                chunk: Some(chunk),
            };
            restoring.send_large(Step::Stage(Box::new(stage))).await.map(|()| keys)
        };
        let sent = ReceiverStream::new(receiver).enumerate().map(send);
        let mut sent = std::pin::pin!(sent.buffered(CHUNKS_IN_FLIGHT));
        let meter = report::meter("staging", Unit::Keys);
        let (mut chunks, mut staged) = (0, 0);
        while let Some(keys) = sent.try_next().await? {
            chunks += 1;
            staged += keys;
            meter(staged, self.keys);
        }
        let open = reader.await.expect("reading the scratch store does not panic");
        let mut open = open.expect("the receiver took every load");
        open.place = Some(self.place);
        Ok(RefillCommit {
            close: Some(self.close),
            chunks,
            open: Some(open),
            mark: self.mark,
        })
    }
}
