//! Maintains the NOSPACE alarms.

use std::sync::{Arc, atomic::Ordering};

use proto::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::{Command, command::Op},
};
use replica::{MemberId, RaftStatus};
use slog::{info, warn};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Space;
use crate::{limits, node::Node};

/// Raises this member's alarm when the quota rejects a write, or when it and a quorum have no room for puts. Clears it
/// automatically.
pub async fn keep(node: Arc<Node>, space: Arc<Space>) {
    let mut ticks = interval(limits::SPACE_POLL_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_full = false;
    // The driver also signals this when the quorum's room changes.
    let mut serving = node.published.serving.subscribe();
    // The time of the last quota rejection, and the live bytes at that time.
    let mut refused: Option<(Instant, u64)> = None;
    let mut was_raised = false;
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = serving.changed() => {}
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
        let status = node.published.status.load_full();
        let lacks_room = !status.raft.room.accepts_puts;
        is_full = (*space.disk_full.borrow() && lacks_room) || is_refusing || is_above;
        if !status.raft.serving || status.raft.pause.is_some() {
            continue;
        }
        if is_full != is_raised {
            let (action, news) = if is_full {
                (AlarmAction::Activate, "out of space: rejecting writes that add data")
            } else {
                (AlarmAction::Deactivate, "space is available again")
            };
            warn!(node.logger, "{news}"; "live_bytes" => view.live_bytes(), "disk_full" => *space.disk_full.borrow());
            change(&node, member_id, action).await;
        }
        let is_near_quota = node
            .limits
            .quota_bytes
            .is_some_and(|quota| view.live_bytes() >= quota / 100 * 95);
        if !is_full && !lacks_room && !is_near_quota {
            clear_for_absent_members(&node, &status.raft).await;
        }
    }
}

/// On the leader, clears the alarms of the members that cannot do so themselves.
async fn clear_for_absent_members(node: &Node, raft: &RaftStatus) {
    for row in node.latest().alarms() {
        if row.alarm == AlarmType::Nospace as i32 && raft.absent_followers.contains(&MemberId(row.member_id)) {
            info!(node.logger, "clearing the NOSPACE alarm of an absent member, because a quorum has space";
                "member" => format!("{:x}", row.member_id));
            change(node, row.member_id, AlarmAction::Deactivate).await;
        }
    }
}

async fn change(node: &Node, member_id: u64, action: AlarmAction) {
    let request = AlarmRequest {
        action: action as i32,
        member_id,
        alarm: AlarmType::Nospace as i32,
    };
    if let Err(error) = node.propose_own(Command::from(Op::Alarm(request))).await {
        warn!(node.logger, "cannot change the NOSPACE alarm now"; "error" => %error);
    }
}
