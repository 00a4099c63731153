//! The work that is due once per second.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kv::engine::Engine as _;
use tokio::time::interval;

use crate::{
    driver::View,
    node::{Node, blocking::blocking, requests::usage::UsageSubscribers, space::Space},
};

/// Refreshes the state's size on disk and the age of its history, and expires idle usage subscriptions.
pub async fn measure(node: Arc<Node>, space: Arc<Space>, subscribers: Arc<UsageSubscribers>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        subscribers.expire_idle();
        let engine = node.published.engine.load_full();
        let disk_bytes = blocking(move || engine.disk_bytes()).await;
        space.disk_bytes.store(disk_bytes, Ordering::Relaxed);
        let view = node.latest();
        let oldest_change_ms = blocking(move || oldest_change_ms(&view)).await;
        space.oldest_change_ms.store(oldest_change_ms, Ordering::Relaxed);
    }
}

fn oldest_change_ms(view: &View) -> u64 {
    let oldest = view.compact_revision().max(1) + 1;
    if oldest > view.revision() {
        return 0;
    }
    view.origin(oldest).time_ms
}
