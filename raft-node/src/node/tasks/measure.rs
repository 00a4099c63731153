//! The work that is due once per second.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kv::engine::Engine as _;
use tokio::time::interval;

use crate::node::{Node, blocking::blocking, requests::usage::UsageSubscribers, space::Space};

/// Refreshes the state's size on disk for `Status` and metrics, and expires idle usage subscriptions.
pub async fn measure(node: Arc<Node>, space: Arc<Space>, subscribers: Arc<UsageSubscribers>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        subscribers.expire_idle();
        let engine = node.published.engine.load_full();
        let disk_bytes = blocking(move || engine.disk_bytes()).await;
        space.disk_bytes.store(disk_bytes, Ordering::Relaxed);
    }
}
