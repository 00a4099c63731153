//! Charges write results to their stream's memory account.

use std::sync::Arc;

use dipper_watch::wake::WakeQueue;
use kv::Response;
use proto::Error;
use tokio::task::JoinSet;

use crate::{
    mailbox::Mailbox,
    rpc::admission::{Account, Claim},
};

/// A write's ID, and its result with the claim for its memory.
pub(crate) type Charged = (u64, Result<(Response, Option<Claim>), Error>);

/// A mailbox for writes that return values. Its own task charges each result on arrival, because the stream does not run
/// while its client reads nothing.
pub(crate) struct ChargingMailbox {
    pub incoming: Arc<Mailbox>,
    pub charged: Arc<WakeQueue<Charged>>,
    _task: JoinSet<()>,
}

impl ChargingMailbox {
    /// Starts the task, which announces charged results on `stream`.
    pub fn new(account: Account, stream: Arc<Mailbox>) -> Self {
        let (incoming, charged) = (Arc::<Mailbox>::default(), Arc::<WakeQueue<Charged>>::default());
        let (from, to, mut task) = (Arc::clone(&incoming), Arc::clone(&charged), JoinSet::new());
        task.spawn(async move {
            let charge = |applied| account.hold_applied(&applied, None).map(|claim| (applied, claim));
            loop {
                from.arrived().await;
                for (id, result) in from.take() {
                    to.put((id, result.and_then(charge)));
                }
                stream.announce();
            }
        });
        Self {
            incoming,
            charged,
            _task: task,
        }
    }
}
