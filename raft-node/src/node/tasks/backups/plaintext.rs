//! Keeps a member that lacks `--backup-recipients` from writing plaintext while its peers encrypt.

use std::time::Duration;

use doctor::MemberReport;
use tokio::time::{Instant, sleep};

use crate::node::{Node, others::Peer};

/// Delay before the peers are asked again. One that is starting votes before it serves its flags.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Fails if a peer has recipients, or if no quorum reports its flags. A backup must not depend on every member.
pub async fn check(node: &Node) -> Result<(), String> {
    let deadline = Instant::now() + node.limits.request_timeout;
    loop {
        let responses = node.request_from_peers(has_recipients).await;
        let view = node.latest();
        let membership = view.membership();
        let mut members = membership.members.iter();
        if let Some(member) = members.find(|member| responses.get(&member.id) == Some(&Ok(true))) {
            return Err(format!(
                "member {} has --backup-recipients, but this member would write plaintext. Set the flag on all members, \
                 or on none",
                member.name
            ));
        }
        let failures = membership
            .voters()
            .filter_map(|voter| responses.get(&voter.id)?.clone().err());
        let failures: Vec<_> = failures.collect();
        if 2 * failures.len() < membership.voters().count() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "cannot check whether the other members encrypt their backups ({}). Run `dipperctl doctor`",
                failures.join("; ")
            ));
        }
        drop(view);
        sleep(ASK_EVERY).await;
    }
}

fn has_recipients(peer: &Peer<'_>) -> Result<bool, String> {
    let report = MemberReport::parse(&peer.page(doctor::STATUS_PAGE)?, 0, 0);
    let report = report.filter(|report| report.now.member_id() == Some(peer.member.id));
    Ok(report.ok_or("it is not running as that member")?.has_recipients())
}
