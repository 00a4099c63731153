//! Collects request statistics from the other members. A member keeps separate counters for each subscriber, and each
//! response has the counts since that subscriber's previous request. The first response is therefore empty. A
//! subscription expires after a few seconds without a request.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use api::{
    limits::USAGE_PEER_ROWS,
    rpc::RpcCounters,
    usage::{
        Subscription, {self},
    },
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use proto::usage::{Missing, Order, TopRequest, TopResponse};

use crate::{
    driver::View,
    limits,
    node::{Node, others::Peer},
    peer::NOT_A_MEMBER,
};

/// Path prefix on the peer port. It is followed by the requesting member's id, the subscriber's number on that member,
/// and the sort order: `/usage/1f/7/0`.
pub const PAGE: &str = "/usage/";

/// The subscribers on other members, each with the time of its last report.
#[derive(Debug, Default)]
pub struct UsageSubscribers(Mutex<BTreeMap<SubscriberId, (Subscription, Instant)>>);

/// The ID of the member that a subscriber is connected to, the subscriber's number on that member, and its order. Numbers
/// are reused, and the counting depends on the order.
type SubscriberId = (u64, u64, Order);

impl UsageSubscribers {
    pub fn expire_idle(&self) {
        self.all()
            .retain(|_, (_, since)| since.elapsed() < limits::USAGE_SUBSCRIBER_IDLE_MAX);
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<SubscriberId, (Subscription, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the usage report for the subscriber that `path` names. Returns `None` if there are too many subscribers. The
/// rejected subscriber's statistics then omit this member.
pub fn page(
    node: &Node,
    subscribers: &UsageSubscribers,
    counters: &RpcCounters,
    view: &View,
    path: &str,
) -> Option<String> {
    let (member, rest) = path.strip_prefix(PAGE)?.split_once('/')?;
    let (subscriber, order) = rest.split_once('/')?;
    let order = Order::try_from(order.parse::<i32>().ok()?).ok()?;
    let subscriber_id = (u64::from_str_radix(member, 16).ok()?, subscriber.parse().ok()?, order);
    view.membership()
        .members
        .iter()
        .find(|member| member.id == subscriber_id.0)?;
    let mut subscribers = subscribers.all();
    if subscribers.len() >= limits::USAGE_SUBSCRIBERS_MAX && !subscribers.contains_key(&subscriber_id) {
        return None;
    }
    let now = Instant::now();
    let (subscription, since) = subscribers.entry(subscriber_id).or_insert_with(|| {
        let request = TopRequest {
            order: order.into(),
            ..TopRequest::default()
        };
        (Subscription::new(Arc::clone(counters.usage()), request), now)
    });
    let micros = (now - std::mem::replace(since, now)).as_micros() as u64;
    let lists = subscription.take();
    drop(subscribers);
    let report = usage::report(lists, &node.published.watchers, micros, (USAGE_PEER_ROWS, order));
    Some(STANDARD.encode(report.encode_to_vec()))
}

fn request(peer: &Peer<'_>, path: &str) -> TopResponse {
    let cause = match peer.page(path).and_then(|page| read(&page)) {
        Ok(report) => return report,
        Err(cause) if cause == NOT_A_MEMBER => "it is starting, or has too many viewers".to_owned(),
        Err(cause) => cause,
    };
    let name = match &peer.member.name[..] {
        "" => format!("{:x}", peer.member.id),
        name => name.to_owned(),
    };
    TopResponse {
        missing: vec![Missing { name, cause }],
        ..TopResponse::default()
    }
}

fn read(page: &str) -> Result<TopResponse, String> {
    let message = STANDARD.decode(page).map_err(|error| error.to_string())?;
    TopResponse::decode(&message[..]).map_err(|error| error.to_string())
}

/// Returns the usage that the peers have counted for `subscriber` since the last request. A peer that sends
/// none is named in `missing`.
pub async fn request_from_peers(node: &Node, subscriber: u64, order: Order) -> Vec<TopResponse> {
    let path = format!("{PAGE}{:x}/{subscriber}/{}", node.identity.member_id, order as i32);
    let peer_reports = node.request_from_peers(move |other| Ok(request(other, &path))).await;
    peer_reports.into_values().flatten().collect()
}
