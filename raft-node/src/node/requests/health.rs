//! Provides a member's status to the health checks and the other HTTP endpoints.

use std::{collections::BTreeMap, sync::Arc};

use api::{
    lifecycle::{Lifecycle, Link},
    member::Member as _,
    metrics::MetricsSnapshot,
    rpc::leaderless::promptly,
    status::Status,
    web::http::HealthSource,
};
use host::audit::AuditLog;
use proto::{Error, etcdserverpb::RangeRequest};

use super::{
    Service,
    metrics::{CORRUPT, alarm_name},
};
use crate::{driver::View, node::recovery::lost_files};

/// Adapter through which the HTTP endpoints read the member's status.
pub struct Source(pub Arc<Service>);

impl HealthSource for Source {
    fn status(&self) -> Arc<Status> {
        self.0.metrics.status()
    }

    fn alarms(&self) -> Vec<&'static str> {
        let view = self.0.node.latest();
        let alarms = view.alarms();
        let names = alarms.iter().filter_map(|alarm| alarm_name(alarm.alarm));
        // Report CORRUPT only if it stops this member. Another member's corruption must not fail this health check.
        names.filter(|name| *name != CORRUPT || view.is_stopped()).collect()
    }

    fn lifecycle(&self) -> Option<&Lifecycle> {
        Some(&self.0.lifecycle)
    }

    fn audit_log(&self) -> Option<&AuditLog> {
        self.0.audit_log().map(|log| &**log)
    }

    async fn read_local(&self) -> Result<(), Error> {
        let view = self.0.node.latest();
        self.0.blocking(move || read_one(&view)).await?
    }

    async fn read_linearizable(&self) -> Result<(), Error> {
        const CATCHING_UP: Error = Error::Unavailable("dipper: this member is catching up with the leader");
        lost_files::refuse_if_lost(&self.0.node)?;
        if self.0.node.is_left_behind() {
            return Err(self.0.pause_error());
        }
        // Until the first leader is known, a read would wait for its whole timeout.
        if self.0.lifecycle.link() == Link::Starting && !self.status().has_leader() {
            return Err(Error::NoLeader);
        }
        let read = self.0.read_index(tokio::time::Instant::now() + self.check_time_max());
        let view = tokio::select! {
            biased;
            () = self.0.lifecycle.falls_behind() => return Err(CATCHING_UP),
            view = promptly(&*self.0, read) => view?,
        };
        self.0.blocking(move || read_one(&view)).await??;
        // A member that still sends its clients away is not ready, even if a slow read has succeeded.
        self.0.lifecycle.caught_up().await;
        Ok(())
    }

    fn check_time_max(&self) -> std::time::Duration {
        self.0.node.limits.request_timeout
    }

    fn flags(&self) -> BTreeMap<&'static str, String> {
        self.0.metrics.flags.clone()
    }

    fn metrics(&self) -> MetricsSnapshot {
        self.0.metrics.snapshot()
    }
}

fn read_one(view: &View) -> Result<(), Error> {
    // The member stays ready during a restore, or a load balancer would cut off the command that finishes it.
    if view.membership().recorded_custody().is_partial() {
        return Ok(());
    }
    let request = RangeRequest {
        key: vec![0].into(),
        limit: 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    view.range(&request).map(drop)
}
