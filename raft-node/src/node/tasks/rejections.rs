//! Checks a peer's claim that this member was removed. After a restore from copies, the peer may know of a removal that
//! the cluster has since abandoned, and obeying it could cost the quorum.

use std::{sync::Arc, time::Duration};

use host::MemberId;
use proto::node::RunningMember;
use replica::auto::is_removal_void;
use slog::warn;
use tokio::time::{sleep, timeout};

use crate::{
    ending::End,
    node::{Node, auto::Repeated, blocking::blocking, recovery::survey},
    peer::http_get,
};

/// How long a peer gets to serve its report. It rejects connections a moment before it can.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// Publishes this member's removal once a peer's claim holds. It holds if the peer does not say what history it has.
pub async fn check(node: Arc<Node>) {
    let (mut rejections, mut logged) = (node.published.rejections.subscribe(), Repeated::default());
    while rejections.wait_for(|peers| !peers.is_empty()).await.is_ok() {
        node.until_reported().await;
        for (peer, reason) in node.published.rejections.send_replace([].into()) {
            // A member without a log, or one that has applied the removal itself, has nothing to compare.
            let table = Arc::clone(&node.published.members.borrow());
            let is_void = table.member(node.identity.member_id).is_some()
                && timeout(REPORT_TIMEOUT, await_report(&node, peer))
                    .await
                    .is_ok_and(|report| is_removal_void(&node.report(), &report));
            if !is_void {
                node.published.ending.raise(End::Removed(reason));
                return;
            }
            if logged.is_due(&reason) {
                warn!(node.logger, "ignoring a peer that has removed this member in another history: stop that peer, \
                    and replace it"; "peer" => %MemberId(peer));
            }
        }
    }
}

async fn await_report(node: &Node, peer: u64) -> RunningMember {
    loop {
        match fetch_report(node, peer).await {
            Some(report) if report.lineage.is_some() => return report,
            _ => sleep(RETRY_EVERY).await,
        }
    }
}

async fn fetch_report(node: &Node, peer: u64) -> Option<RunningMember> {
    let urls = node.published.members.borrow().member(peer)?.peer_urls.clone();
    report_at(node, urls).await.filter(|report| report.id == peer)
}

/// Returns the report of the member at the first of `urls` that responds.
pub(super) async fn report_at(node: &Node, urls: Vec<String>) -> Option<RunningMember> {
    let (credentials, timeout) = (node.credentials.clone(), node.limits.election_timeout);
    let get = move |url: &String| http_get(url, survey::PAGE, &credentials, timeout).ok();
    blocking(move || survey::decode(&urls.iter().find_map(get)?)).await
}
