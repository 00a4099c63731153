//! `/version`: the etcd API version that Dipper implements, in the format that etcd clients parse.
//!
//! Dipper's own version is reported in the first log line and by `dipper --version`.

use super::{HealthSource, Member};
use axum::{
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};

/// Handles `/version`. The cluster and storage versions are reported once the member has joined its cluster.
pub(super) async fn version<S: HealthSource>(State(shared): Member<S>) -> Response {
    let (cluster, storage) = if shared.source.status().raft.serving {
        (proto::ETCD_CLUSTER_VERSION, proto::ETCD_CLUSTER_VERSION)
    } else {
        ("not_decided", "unknown")
    };
    // Formatted by hand to keep etcd's field order. The values need no escaping.
    let server = proto::ETCD_VERSION;
    let body = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"}}"#);
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}
