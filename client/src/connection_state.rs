//! Reports whether the cluster can serve a client. A watch hides outages, so it looks the same as a quiet one.

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::timeout_at;

use crate::{Client, Error, transport::probe::probe};

/// The state of a client's connection to its cluster, returned by [`Client::connection_state`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// A member responds and has a leader.
    Ready,
    /// No member that responds has a leader. Writes fail, and watches and caches may be out of date.
    NoLeader,
    /// No member has reported its status within the call deadline, or the client's credentials were rejected.
    Unavailable(Error),
}

impl Client {
    /// Checks the connection to the cluster, for example in a readiness probe. This normally takes one request,
    /// and never longer than the call deadline.
    pub async fn connection_state(&self) -> ConnectionState {
        let deadline = self.transport.deadline();
        match self.status().await {
            Ok(status) if status.leader != 0 => return ConnectionState::Ready,
            Ok(_) => {}
            Err(error) => return ConnectionState::Unavailable(error),
        }
        let endpoints = self.transport.route.endpoints();
        let mut reports: FuturesUnordered<_> = endpoints.iter().map(|endpoint| probe(endpoint)).collect();
        while let Ok(Some(report)) = timeout_at(deadline, reports.next()).await {
            if report.is_some_and(|report| report.leader != 0) {
                return ConnectionState::Ready;
            }
        }
        ConnectionState::NoLeader
    }
}
