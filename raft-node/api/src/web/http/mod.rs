//! The plain HTTP routes on the client port: health, version and metrics. `--listen-metrics-urls` serves the same
//! routes.
//!
//! Paths, bodies and status codes match etcd's. Handlers only query a [`HealthSource`] and format the result.
//! `transport/router.rs` merges these routes with gRPC and the JSON gateway.
//!
//! ```text
//!   health         /health, /livez, /readyz
//!   metrics_page   /metrics
//!   version        /version
//!   debug          /debug/vars
//!   listener       the server of --listen-metrics-urls
//! ```

mod debug;
mod health;
mod listener;
mod metrics_page;
mod version;

pub use debug::variables;
pub use listener::serve_metrics;

use crate::{lifecycle::Lifecycle, metrics::MetricsSnapshot, status::Status};
use axum::{
    Router,
    extract::{Request, State},
    http::{Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::any,
};
use health::Checks;
use std::{collections::BTreeMap, future::Future, sync::Arc, time::Duration};

/// The member state that the HTTP handlers report. The node implements it; tests use a fake.
pub trait HealthSource: Send + Sync + 'static {
    /// Returns the status that the driver published last.
    fn status(&self) -> Arc<Status>;

    /// Returns the active alarms that affect this member, by etcd's names (`NOSPACE`, `CORRUPT`). A `CORRUPT` alarm is
    /// included only if the alarm stops the whole cluster.
    fn alarms(&self) -> Vec<&'static str>;

    /// Returns the member's lifecycle, or `None` before it has opened its data.
    fn lifecycle(&self) -> Option<&Lifecycle> {
        None
    }

    /// Returns the audit log, if it is enabled.
    fn audit_log(&self) -> Option<&host::audit::AuditLog> {
        None
    }

    /// Reads one key from local state, with the same errors as a serializable range.
    fn read_local(&self) -> impl Future<Output = Result<(), proto::Error>> + Send;

    /// Reads one key at a fresh read index, which succeeds only if a leader has a quorum.
    fn read_linearizable(&self) -> impl Future<Output = Result<(), proto::Error>> + Send;

    /// Returns the timeout of a check. It equals etcd's request timeout: 5 s plus two election timeouts.
    fn check_time_max(&self) -> Duration;

    /// Returns the data for the metrics page.
    fn metrics(&self) -> MetricsSnapshot;

    /// Returns the effective value of every flag, including defaults.
    fn flags(&self) -> BTreeMap<&'static str, String>;
}

/// State shared by all handlers: the member and the health check counters.
struct Shared<S> {
    source: S,
    checks: Checks,
}

/// Builds the router. Its clones share the health check counters.
pub fn router<S: HealthSource>(source: S) -> Router {
    let shared = Arc::new(Shared {
        source,
        checks: Checks::default(),
    });
    Router::new()
        .route("/health", any(health::health::<S>))
        .route("/livez", any(health::livez::<S>))
        .route("/livez/{check}", any(health::livez_check::<S>))
        .route("/readyz", any(health::readyz::<S>))
        .route("/readyz/{check}", any(health::readyz_check::<S>))
        .route("/version", any(version::version::<S>))
        .route_layer(middleware::from_fn(only_get))
        .route("/metrics", any(metrics_page::metrics::<S>))
        .route("/debug/vars", any(debug::page::<S>))
        .with_state(shared)
}

/// Rejects every method but GET, including HEAD, with 405. etcd does the same, except on `/metrics` and `/debug/vars`,
/// where Go libraries handle the request.
async fn only_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let mut response = plain_text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    response
        .headers_mut()
        .insert(header::ALLOW, header::HeaderValue::from_static("GET"));
    response
}

/// Builds a text response with the headers that Go's `http.Error` sets.
fn plain_text(status: StatusCode, text: String) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, text).into_response()
}

type Member<S> = State<Arc<Shared<S>>>;

#[cfg(test)]
mod tests;
