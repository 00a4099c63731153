//! Delivers requests to members: connections, TLS, auth tokens, endpoint selection and retries.
//!
//! A call starts in the `retry` module, which picks an endpoint with `route` and sends each attempt over that
//! endpoint's HTTP/2 connection (`wire`). `auto_sync` keeps the endpoints in step with the member list. `leader`,
//! `nearest`, `silence` and `quiet` probe members in the background, and tell `route` what they find.
//!
//! Each layer uses only those below it:
//!
//! ```text
//! retry, hedge, operation     calls and their attempts
//! quiet                       background checks of the members that have watches
//! leader, nearest, silence    other background checks
//! Transport                   the state that the functions above take
//! auto_sync, probe
//! route                       endpoints
//! operation_stream, wire      one member's connection
//! ```

mod address;
pub(crate) mod attempt;
mod auto_sync;
pub(crate) mod backoff;
pub(crate) mod health;
mod hedge;
mod keepalive;
pub(crate) mod leader;
pub(crate) mod login;
pub(crate) mod nearest;
pub(crate) mod operation;
mod operation_stream;
pub(crate) mod options;
pub(crate) mod probe;
pub(crate) mod quiet;
pub(crate) mod retry;
pub(crate) mod route;
pub(crate) mod silence;
pub(crate) mod tls;
pub(crate) mod unary;
pub(crate) mod wire;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use self::{
    auto_sync::AutoSync,
    options::ConnectOptions,
    probe::Probes,
    route::{Read, Route},
};
use crate::Error;

/// A client's endpoints, options and background tasks. Clones share them. The tasks end with the last clone, so a task
/// must not hold one.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    pub route: Arc<Route>,
    pub options: Arc<ConnectOptions>,
    auto_sync: Option<Arc<AutoSync>>,
    probes: Arc<Probes>,
}

impl Transport {
    /// Creates a transport, and starts auto-sync unless `auto_sync_interval` is zero.
    pub fn new(route: Route, options: ConnectOptions, auto_sync_interval: Duration) -> Self {
        let (route, options) = (Arc::new(route), Arc::new(options));
        let start = || Arc::new(AutoSync::start(&route, &options, auto_sync_interval));
        Self {
            auto_sync: (!auto_sync_interval.is_zero()).then(start),
            route,
            options,
            probes: Arc::default(),
        }
    }

    /// Returns a clone with a different [`ConnectOptions::call_deadline`].
    pub fn with_deadline(&self, call_deadline: Duration) -> Self {
        let options = ConnectOptions {
            call_deadline,
            ..(*self.options).clone()
        };
        Self {
            options: Arc::new(options.clamped()),
            ..self.clone()
        }
    }

    /// Returns the names of the endpoints in use.
    pub fn active_endpoints(&self) -> Vec<String> {
        let endpoints = self.route.endpoints();
        endpoints.iter().map(|endpoint| endpoint.name.clone()).collect()
    }

    /// Returns the deadline of a call that starts now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.options.call_deadline
    }

    /// Returns the error for a call that reached its deadline. `last` is the error of its last failed attempt.
    pub fn deadline_error(&self, last: Option<Error>) -> Error {
        self.route.first().wire.refresh_token();
        let error = last.unwrap_or_else(|| {
            // A connection attempt can outlast `connect_timeout`, so it may not have failed yet.
            let endpoints = self.route.order(Read::Linearizable);
            let is_connected = endpoints.iter().any(|endpoint| endpoint.wire.is_open());
            if is_connected || self.options.call_deadline <= self.options.connect_timeout {
                return Error::timeout(self.options.call_deadline);
            }
            let cause = "connect timed out".to_owned();
            Error::Unavailable { cause }
        });
        error.at(&self.active_endpoints())
    }
}
