//! Maintains this member's NOSPACE alarm, which informs the other members.

use std::sync::{Arc, atomic::Ordering};

use proto::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::{Command, command::Op},
};
use slog::warn;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};

use super::Space;
use crate::{limits, node::Node};

/// Raises the NOSPACE alarm when the quota rejects a write or a disk is nearly full, and clears it automatically.
pub async fn keep(node: Arc<Node>, space: Arc<Space>) {
    let mut ticks = interval(limits::SPACE_POLL_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_full = false;
    let mut disk_full = space.disk_full.subscribe();
    // The time of the last quota rejection, and the live bytes at that time.
    let mut refused: Option<(Instant, u64)> = None;
    let mut was_raised = false;
    loop {
        // Raise the alarm as soon as the disk is full. The leader checks only its own disk, so without the alarm it
        // keeps accepting writes that could fill a follower's disk before the next tick.
        tokio::select! {
            _ = ticks.tick() => {}
            () = wait_until_full(&mut disk_full) => {}
        }
        let view = node.latest();
        let member_id = node.identity.member_id;
        let is_raised = view
            .alarms()
            .iter()
            .any(|row| row.member_id == member_id && row.alarm == AlarmType::Nospace as i32);
        if was_raised && !is_raised {
            // An operator disarmed the alarm. Forget earlier quota rejections, so that they do not raise it again.
            refused = None;
        }
        was_raised = is_raised;
        if space.quota_is_reached.swap(false, Ordering::Relaxed) {
            refused = Some((Instant::now(), view.live_bytes()));
        }
        let is_refusing = refused
            .is_some_and(|(at, bytes)| at.elapsed() < limits::QUOTA_ALARM_MIN && view.live_bytes() > bytes / 100 * 95);
        // Clear the alarm only below 95% of the quota. Otherwise, it would flip with every write near the limit.
        let quota_max = node
            .limits
            .quota_bytes
            .map(|quota| if is_full { quota / 100 * 95 } else { quota });
        let is_above = quota_max.is_some_and(|quota| view.live_bytes() >= quota);
        is_full = *space.disk_full.borrow() || is_refusing || is_above;
        if is_full == is_raised || !*node.published.serving.borrow() {
            continue;
        }
        let (action, news) = if is_full {
            (AlarmAction::Activate, "out of space: rejecting writes that add data")
        } else {
            (AlarmAction::Deactivate, "space is available again")
        };
        warn!(node.logger, "{news}"; "live_bytes" => view.live_bytes(), "disk_full" => *space.disk_full.borrow());
        let request = AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        let command = Command::from(Op::Alarm(request));
        if let Err(error) = node.propose_own(command).await {
            warn!(node.logger, "cannot change the NOSPACE alarm now"; "error" => %error);
        }
    }
}

/// Resolves when the disk becomes full. It does not resolve when space is freed, because clearing the alarm can wait
/// for the next tick.
async fn wait_until_full(disk_full: &mut watch::Receiver<bool>) {
    while disk_full.changed().await.is_ok() {
        if *disk_full.borrow_and_update() {
            return;
        }
    }
    // The sender was dropped, so this task is about to be canceled.
    std::future::pending::<()>().await;
}
