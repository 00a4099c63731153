//! The metrics and the health check of `follow`.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use axum::{Router, http::StatusCode, routing::get};
use proto::STANDBY_LAG_MAX;

/// The standby's last known lag, and the time at which it was reported.
static LAST_LAG: Mutex<Option<(Duration, Instant)>> = Mutex::new(None);

pub fn record(lag: Duration) {
    *LAST_LAG.lock().unwrap_or_else(PoisonError::into_inner) = Some((lag, Instant::now()));
}

/// Returns the routes `/metrics` and `/health`.
pub fn routes() -> Router {
    let began = Instant::now();
    let metrics = async move || {
        let seconds = lag().unwrap_or_else(|| began.elapsed()).as_secs_f64();
        format!(
            "# HELP dipper_follow_lag_seconds Time since the standby last had all changes of its source, or since the start.\n\
             # TYPE dipper_follow_lag_seconds gauge\ndipper_follow_lag_seconds {seconds:.3}\n"
        )
    };
    let health = async || match lag() {
        Some(lag) if lag <= STANDBY_LAG_MAX => (StatusCode::OK, "ok\n"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "the standby is not current\n"),
    };
    Router::new()
        .route("/metrics", get(metrics))
        .route("/health", get(health))
}

fn lag() -> Option<Duration> {
    let (lag, reported_at) = (*LAST_LAG.lock().unwrap_or_else(PoisonError::into_inner))?;
    Some(lag + reported_at.elapsed())
}
