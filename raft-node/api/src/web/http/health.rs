//! The health endpoints: `/health`, `/livez` and `/readyz`.
//!
//! ```text
//! GET /health                    200 {"health":"true","reason":""}
//! GET /health                    503 {"health":"false","reason":"RAFT NO LEADER"}
//! GET /readyz?verbose            200 [+]data_corruption ok ... ok
//! GET /readyz                    503 [-]linearizable_read failed: etcdserver: no leader ...
//! ```
//!
//! Response bodies match etcd's byte for byte, including the newline that Go's `http.Error` appends to failures. The
//! order of the checks is fixed, whereas in etcd it is random. Checks are read-only: they never repair or restart
//! anything.

use super::{HealthSource, Member, plain_text};
use crate::lifecycle::Lifecycle;
use axum::{
    extract::{Path, Query, State},
    http::{HeaderMap, StatusCode, header::USER_AGENT},
    response::Response,
};
use host::audit::AuditLog;
use std::{
    collections::BTreeMap,
    fmt::Write,
    future::Future,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

type Parameters = Query<Vec<(String, String)>>;

/// The endpoint that a check belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Livez,
    Readyz,
}

/// A single health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    NotDrained,
    NotStopping,
    AuditLog,
}

/// The checks of each endpoint, in output order.
pub(super) const CHECKS_BY_KIND: [(Kind, &[Check]); 2] = [
    (Kind::Livez, &[Check::SerializableRead]),
    (
        Kind::Readyz,
        &[
            Check::DataCorruption,
            Check::SerializableRead,
            Check::LinearizableRead,
            Check::NonLearner,
            Check::NotDrained,
            Check::NotStopping,
            Check::AuditLog,
        ],
    ),
];

/// The results of one check since startup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CheckCount {
    pub(super) successes: u64,
    pub(super) errors: u64,
    pub(super) last_was_success: bool,
}

/// Counts of health check results. The HTTP server records them, so they are not part of the driver's `Status`.
#[derive(Default)]
pub(super) struct Checks {
    healthy: AtomicU64,
    unhealthy: AtomicU64,
    /// Whether a kubelet's probe has passed. Until then, its next one may be a startup probe.
    has_started: AtomicBool,
    by_name: Mutex<BTreeMap<(Kind, Check), CheckCount>>,
}

/// Handles `/health`. Checks alarms, then the leader, then a read, and reports the first failure.
pub(super) async fn health<S: HealthSource>(State(shared): Member<S>, Query(parameters): Parameters) -> Response {
    let excluded: Vec<&str> = values(&parameters, "exclude").collect();
    let serializable = values(&parameters, "serializable").next() == Some("true");
    let reason = unhealthy_because(&shared.source, &excluded, serializable).await;
    shared.checks.count_health(reason.is_none());
    match reason {
        None => plain_text(StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned()),
        Some(reason) => {
            let reason = serde_json::Value::String(reason);
            plain_text(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{{\"health\":\"false\",\"reason\":{reason}}}\n"),
            )
        }
    }
}

async fn unhealthy_because<S: HealthSource>(source: &S, excluded: &[&str], serializable: bool) -> Option<String> {
    if let Some(alarm) = source.alarms().into_iter().find(|alarm| !excluded.contains(alarm)) {
        return Some(format!("ALARM {alarm}"));
    }
    if !serializable && !source.status().has_leader() {
        return Some("RAFT NO LEADER".to_owned());
    }
    let read = if serializable {
        read_local(source).await
    } else {
        read_linearizable(source).await
    };
    read.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// Handles `/livez`. A failure means that the process should be restarted.
pub(super) async fn livez<S: HealthSource>(member: Member<S>, parameters: Parameters, headers: HeaderMap) -> Response {
    all_checks(Kind::Livez, member, parameters, &headers).await
}

/// Handles `/readyz`. A failure means that the member should not receive traffic.
pub(super) async fn readyz<S: HealthSource>(member: Member<S>, parameters: Parameters, headers: HeaderMap) -> Response {
    all_checks(Kind::Readyz, member, parameters, &headers).await
}

/// Handles `/livez/<check>`.
pub(super) async fn livez_check<S: HealthSource>(
    name: Path<String>,
    member: Member<S>,
    parameters: Parameters,
) -> Response {
    one_check(Kind::Livez, name, member, parameters).await
}

/// Handles `/readyz/<check>`.
pub(super) async fn readyz_check<S: HealthSource>(
    name: Path<String>,
    member: Member<S>,
    parameters: Parameters,
) -> Response {
    one_check(Kind::Readyz, name, member, parameters).await
}

async fn all_checks<S: HealthSource>(
    kind: Kind,
    State(shared): Member<S>,
    Query(parameters): Parameters,
    headers: &HeaderMap,
) -> Response {
    let agent = headers.get(USER_AGENT);
    let is_kubelet = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kube-probe/"));
    // Unknown check names are ignored.
    let mut excluded: Vec<&str> = values(&parameters, "exclude").collect();
    // kubeadm's startup probe uses `/readyz`, and would keep restarting a member that fails one of these.
    if is_kubelet && !shared.checks.has_started.load(Ordering::Relaxed) {
        excluded.extend([Check::NotDrained.name(), Check::AuditLog.name()]);
        if shared.source.status().raft.pause.is_some() {
            excluded.push(Check::LinearizableRead.name());
        }
    }
    // Exempt users are still served, and must not lose every member when all logs fill up together.
    if shared.source.audit_log().is_some_and(AuditLog::has_exempt_users) {
        excluded.push(Check::AuditLog.name());
    }
    let checks = kind.checks().iter().copied();
    let checks: Vec<_> = checks.filter(|check| !excluded.contains(&check.name())).collect();
    let response = run(kind, &checks, State(Arc::clone(&shared)), &parameters).await;
    match (response.status(), is_kubelet, shared.source.lifecycle()) {
        (StatusCode::OK, true, _) => shared.checks.has_started.store(true, Ordering::Relaxed),
        (StatusCode::OK, false, Some(lifecycle)) if checks.contains(&Check::NotDrained) => {
            lifecycle.record_readiness_check();
        }
        _ => {}
    }
    response
}

async fn one_check<S: HealthSource>(
    kind: Kind,
    Path(name): Path<String>,
    member: Member<S>,
    Query(parameters): Parameters,
) -> Response {
    match kind.checks().iter().find(|check| check.name() == name) {
        Some(check) => run(kind, &[*check], member, &parameters).await,
        None => plain_text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    }
}

async fn run<S: HealthSource>(
    kind: Kind,
    checks: &[Check],
    State(shared): Member<S>,
    parameters: &[(String, String)],
) -> Response {
    let mut details = String::new();
    let mut failed = false;
    for check in checks {
        let outcome = check.run(&shared.source).await;
        shared.checks.count_check(kind, *check, outcome.is_ok());
        failed |= outcome.is_err();
        // Writing into a String cannot fail.
        let _ = match outcome {
            // etcd has no such checks, so they are listed only if they fail.
            Ok(()) if matches!(check, Check::NotDrained | Check::NotStopping | Check::AuditLog) => Ok(()),
            Ok(()) => writeln!(details, "[+]{} ok", check.name()),
            Err(reason) => writeln!(details, "[-]{} failed: {reason}", check.name()),
        };
    }
    if failed {
        return plain_text(StatusCode::SERVICE_UNAVAILABLE, details + "\n");
    }
    let verbose = values(parameters, "verbose").next().is_some();
    plain_text(
        StatusCode::OK,
        if verbose { details + "ok\n" } else { "ok\n".to_owned() },
    )
}

fn values<'a>(parameters: &'a [(String, String)], name: &'a str) -> impl Iterator<Item = &'a str> {
    parameters
        .iter()
        .filter(move |(key, _)| key == name)
        .map(|(_, value)| value.as_str())
}

async fn read_local<S: HealthSource>(source: &S) -> Result<(), proto::Error> {
    with_timeout(source, source.read_local()).await
}

async fn read_linearizable<S: HealthSource>(source: &S) -> Result<(), proto::Error> {
    with_timeout(source, source.read_linearizable()).await
}

async fn with_timeout<S: HealthSource>(
    source: &S,
    read: impl Future<Output = Result<(), proto::Error>>,
) -> Result<(), proto::Error> {
    tokio::time::timeout(source.check_time_max(), read)
        .await
        .unwrap_or(Err(proto::Error::Timeout))
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Livez => "livez",
            Kind::Readyz => "readyz",
        }
    }

    fn checks(self) -> &'static [Check] {
        CHECKS_BY_KIND[self as usize].1
    }
}

impl Check {
    pub(super) fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::NotDrained => "not_drained",
            Check::NotStopping => "not_stopping",
            Check::AuditLog => "audit_log",
        }
    }

    async fn run<S: HealthSource>(self, source: &S) -> Result<(), String> {
        match self {
            Check::DataCorruption if source.alarms().contains(&"CORRUPT") => Err("alarm activated: CORRUPT".to_owned()),
            Check::NonLearner if source.status().is_learner => Err("not supported for learner".to_owned()),
            Check::NotDrained if source.lifecycle().is_some_and(Lifecycle::is_drained) => {
                Err("the member's zone is drained; `dipperctl zone undrain` ends that".to_owned())
            }
            Check::NotStopping if source.lifecycle().is_some_and(Lifecycle::is_stopping) => {
                Err("the member is about to stop or to leave the cluster".to_owned())
            }
            Check::AuditLog if source.audit_log().is_some_and(AuditLog::is_failing) => {
                Err("the member cannot write its audit log; `dipperctl doctor` shows the cause".to_owned())
            }
            Check::DataCorruption | Check::NonLearner | Check::NotDrained | Check::NotStopping | Check::AuditLog => {
                Ok(())
            }
            Check::SerializableRead => read_local(source).await.map_err(|error| error.to_string()),
            Check::LinearizableRead => read_linearizable(source).await.map_err(|error| error.to_string()),
        }
    }
}

impl Checks {
    pub(super) fn healthy(&self) -> u64 {
        self.healthy.load(Ordering::Relaxed)
    }

    pub(super) fn unhealthy(&self) -> u64 {
        self.unhealthy.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self, kind: Kind, check: Check) -> CheckCount {
        self.by_name().get(&(kind, check)).copied().unwrap_or_default()
    }

    fn count_health(&self, healthy: bool) {
        let counter = if healthy { &self.healthy } else { &self.unhealthy };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn count_check(&self, kind: Kind, check: Check, success: bool) {
        let mut by_name = self.by_name();
        let count = by_name.entry((kind, check)).or_default();
        count.last_was_success = success;
        *(if success {
            &mut count.successes
        } else {
            &mut count.errors
        }) += 1;
    }

    fn by_name(&self) -> MutexGuard<'_, BTreeMap<(Kind, Check), CheckCount>> {
        // A panic cannot leave the counters inconsistent, so poisoning is ignored.
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
