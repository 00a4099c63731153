//! `/metrics`: the member's metrics, plus the HTTP server's health check counters.

use super::{
    HealthSource, Member,
    health::{CHECKS_BY_KIND, Checks},
};
use crate::metrics::{
    exposition::{CONTENT_TYPE, Page},
    process::Process,
    render,
};
use axum::{
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};

/// Handles `/metrics`.
pub(super) async fn metrics<S: HealthSource>(State(shared): Member<S>) -> Response {
    let mut page = Page::default();
    render(&mut page, &shared.source.metrics(), &Process::this());
    health_checks(&mut page, &shared.checks);
    // An unread response is charged by its length.
    let text = page.into_text().into_boxed_str();
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
}

fn health_checks(page: &mut Page, checks: &Checks) {
    page.counter(
        "etcd_server_health_success",
        "The total number of successful health checks",
        checks.healthy(),
    );
    page.counter(
        "etcd_server_health_failures",
        "The total number of failed health checks",
        checks.unhealthy(),
    );
    let counted = CHECKS_BY_KIND.iter().flat_map(|(kind, names)| {
        names
            .iter()
            .map(|name| (kind.name(), name.name(), checks.count(*kind, *name)))
    });
    let counted: Vec<_> = counted.collect();
    // A check has no result until it has run once.
    let mut with_result = counted
        .iter()
        .filter(|(_, _, count)| count.successes + count.errors > 0)
        .peekable();
    if with_result.peek().is_some() {
        let mut last = page.family(
            "etcd_server_healthcheck",
            "gauge",
            "The result of each kind of healthcheck.",
        );
        for (kind, name, count) in with_result {
            last.series(&[("type", kind), ("name", name)], u8::from(count.last_was_success));
        }
    }
    let mut totals = page.family(
        "etcd_server_healthchecks_total",
        "counter",
        "The total number of each kind of healthcheck.",
    );
    for (kind, name, count) in &counted {
        for (status, number) in [("success", count.successes), ("error", count.errors)] {
            totals.series(&[("type", kind), ("name", name), ("status", status)], number);
        }
    }
}
