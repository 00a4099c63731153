//! The guard's metrics, and the server of `--listen-metrics`.

use axum::{Router, routing::get};
use tokio::sync::watch;

use crate::{args::parse::ListenAddress, failure::Failure, support::metrics_server};

#[derive(Debug, Default)]
pub struct Metrics {
    pub has_quorum: bool,
    pub gaps: u64,
    cuts: u64,
    closed_connections: u64,
}

impl Metrics {
    pub fn record_cut(&mut self, closed_connections: u64) {
        self.cuts += 1;
        self.closed_connections += closed_connections;
    }

    fn page(&self) -> String {
        let metric = |name: &str, kind: &str, value: u64, help: &str| {
            format!(
                "# HELP dipper_guard_{name} {help}\n# TYPE dipper_guard_{name} {kind}\ndipper_guard_{name} {value}\n"
            )
        };
        [
            metric(
                "has_quorum",
                "gauge",
                self.has_quorum.into(),
                "Whether a quorum responds to the guard. Otherwise it cuts nothing.",
            ),
            metric(
                "gaps",
                "gauge",
                self.gaps,
                "Members and endpoints that are not guarded, plus 1 if the cluster has too few voters for a cut.",
            ),
            metric(
                "cuts_total",
                "counter",
                self.cuts,
                "Times that the guard closed connections to a silent member.",
            ),
            metric(
                "closed_connections_total",
                "counter",
                self.closed_connections,
                "Connections that the guard closed.",
            ),
        ]
        .concat()
    }
}

/// Serves `/metrics` on `address`, if there is one. Returns only if that fails.
pub async fn serve(address: Option<ListenAddress>, metrics: watch::Receiver<Metrics>) -> Failure {
    let page = move || std::future::ready(metrics.borrow().page());
    metrics_server::serve(address, Router::new().route("/metrics", get(page))).await
}
