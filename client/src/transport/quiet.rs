//! Notices that the member of a quiet watch has gone silent. A watch expects no response, so `silence` cannot tell.
//!
//! ```text
//! no byte has arrived for 1 s           send a gRPC health check
//! 1 s later                             look for an alternative: another endpoint, or else a new connection
//! once an alternative has responded     let `silence` judge the member, or move the streams to a new connection
//! ```
//! Any byte from the member ends the check. A watch moves only to a member that responds, so it stays while all members
//! are overloaded. The check is an RPC, because etcd limits HTTP/2 pings, and a proxy responds to them itself.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    ConnectOptions,
    transport::{
        Transport,
        attempt::Attempt,
        health::Eviction,
        probe::Job,
        route::{Endpoint, Route},
        silence,
        wire::HEALTH_CHECK,
    },
};

/// The unit of the waits in the diagram.
const QUIET: Duration = Duration::from_secs(1);

/// Starts to check on `endpoint` whenever it has streams and is quiet, unless keepalives are disabled.
pub(crate) fn monitor(transport: &Transport, endpoint: &Arc<Endpoint>) {
    if transport.options.keepalive_interval.is_zero() {
        return;
    }
    let monitor = Monitor {
        route: Arc::clone(&transport.route),
        options: Arc::clone(&transport.options),
    };
    let job = Job::QuietMonitor(Arc::as_ptr(endpoint).addr());
    transport.probes.start(job, monitor.run(Arc::downgrade(endpoint)));
}

struct Monitor {
    route: Arc<Route>,
    options: Arc<ConnectOptions>,
}

impl Monitor {
    /// Runs until the client drops `endpoint`.
    async fn run(self, endpoint: Weak<Endpoint>) {
        while let Some(endpoint) = endpoint.upgrade() {
            let health = endpoint.health();
            if health.has_streams() && endpoint.wire.is_open() && health.last_heard().elapsed() >= QUIET {
                Box::pin(self.check(&endpoint)).await;
            }
            let pause = QUIET.checked_sub(health.last_heard().elapsed());
            drop(endpoint);
            sleep(pause.unwrap_or(QUIET)).await;
        }
    }

    async fn check(&self, endpoint: &Arc<Endpoint>) {
        let began = Instant::now();
        let is_silent = || endpoint.health().last_heard() < began;
        let finds_alternative = async {
            sleep(QUIET + endpoint.health().round_trip()).await;
            is_silent() && self.has_alternative(endpoint).await
        };
        let can_leave = tokio::select! {
            biased;
            _ = responds(endpoint) => false,
            found = finds_alternative => found,
        };
        if !can_leave || !is_silent() {
            return;
        }
        if self.route.endpoint_count() > 1 {
            return silence::check(Arc::clone(&self.route), Arc::clone(endpoint), None).await;
        }
        // After a stall, the member may respond on the new connection first.
        let _ = timeout(silence::dial_limit(endpoint), responds(endpoint)).await;
        if is_silent() {
            endpoint.wire.retire();
            endpoint.health().evict_streams(Eviction::ToNewConnection);
        }
    }

    /// Returns whether another endpoint responds. A sole endpoint may be a load balancer or a name with several
    /// addresses, so its alternative is a new connection.
    async fn has_alternative(&self, endpoint: &Arc<Endpoint>) -> bool {
        let mut others = self.route.endpoints();
        others.retain(|other| !Arc::ptr_eq(other, endpoint));
        if others.is_empty() {
            others.extend(self.route.new_endpoint(&endpoint.name, &self.options));
        }
        let mut checks: FuturesUnordered<_> = others.iter().map(|other| responds(other)).collect();
        while let Some(has_responded) = checks.next().await {
            if has_responded {
                return true;
            }
        }
        false
    }
}

/// Sends a health check, which needs no permission and no leader. Returns whether it has succeeded.
async fn responds(endpoint: &Endpoint) -> bool {
    let attempt = Attempt {
        deadline: Instant::now() + silence::CHECK_DURATION_MAX,
        requires_leader: false,
    };
    let call = endpoint.wire.unary::<(), ()>(HEALTH_CHECK, &(), attempt);
    matches!(timeout_at(attempt.deadline, call).await, Ok(Ok(_)))
}
