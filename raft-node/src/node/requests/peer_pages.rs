//! Routes the HTTP requests on the peer port.

use serde_json::json;

use super::{Service, status_samples, usage};
use crate::{
    driver::View,
    node::{
        auto,
        recovery::survey,
        removal,
        tasks::{integrity, token_clocks},
    },
};

/// Serves `GET` requests on the peer port. `service` is `None` until the member has started.
pub fn peer_page(path: &str, view: &View, service: Option<&Service>) -> Option<String> {
    match path {
        page if page.starts_with(usage::PAGE) => {
            let service = service?;
            usage::page(
                &service.node,
                &service.subscribers,
                &service.metrics.counters,
                view,
                page,
            )
        }
        page if page.starts_with(token_clocks::PAGE) => token_clocks::page(service?.tokens.clocks(), page),
        page if page.starts_with(auto::PAGE) => auto::running::page(&service?.node, service?.auto.as_ref()?, page),
        page if page.starts_with(removal::DELAY_PAGE) => service?.removal.delay_page(page),
        status_samples::PAGE => Some(service?.samples.status_page()),
        // Peers must not count on a copy that is on no disk.
        survey::PAGE => service
            .filter(|service| service.node.published.ending.check_files().is_none())
            .map(|service| survey::page(&service.recovery.report(&service.node))),
        "/version" => Some(
            json!({"etcdserver": proto::ETCD_VERSION, "etcdcluster": proto::ETCD_CLUSTER_VERSION,
                "storage": proto::ETCD_CLUSTER_VERSION})
            .to_string(),
        ),
        integrity::PAGE => Some(integrity::page(view)),
        "/members" => {
            let member = |member: &proto::node::Member| {
                json!({"id": member.id, "peerURLs": member.peer_urls, "name": member.name,
                    "clientURLs": member.client_urls, "isLearner": member.is_learner})
            };
            let members: Vec<_> = view.membership().members.iter().map(member).collect();
            Some(serde_json::Value::from(members).to_string())
        }
        _ => None,
    }
}
