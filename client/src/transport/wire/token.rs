//! Logs in over a connection, and adds the token to its requests. See `login` for the token's cache.

use std::{pin::Pin, time::Duration};

use proto::etcdserverpb::AuthenticateResponse;
use tokio::time::timeout_at;
use tonic::{Status, codegen::http};

use super::Wire;
use crate::transport::{attempt::Attempt, login::Login};

/// Path of the login RPC, which needs no token.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Path of gRPC's health check. It needs no token, so an idle client does not log in for it.
pub(crate) const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Login timeout. It is generous because the member may have a queue of passwords to verify.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The header in which etcd's clients send the auth token.
const TOKEN: http::HeaderName = http::HeaderName::from_static("token");

impl Wire {
    /// Adds the auth token to `request`, logging in first if necessary.
    pub(super) async fn add_token(&self, request: &mut http::Request<()>) -> Result<(), Status> {
        let Some(login) = &self.0.login else { return Ok(()) };
        if login.accepts_status_token && request.uri().path() == AUTHENTICATE {
            let value = http::HeaderValue::from_static("true");
            request.headers_mut().insert(proto::STATUS_LOGIN_KEY, value);
        }
        let token = match login.cached_token() {
            _ if [AUTHENTICATE, HEALTH_CHECK].contains(&request.uri().path()) => None,
            Some(token) => token.text,
            None => self.log_in(login).await?,
        };
        if let Some(token) = token {
            request.headers_mut().insert(TOKEN, token);
        }
        Ok(())
    }

    /// Returns the credentials if the next call has to log in first.
    pub fn pending_login(&self) -> Option<&Login> {
        self.0.login.as_deref().filter(|login| login.cached_token().is_none())
    }

    /// Logs in, unless a concurrent call does so first, and returns the token.
    pub async fn log_in(&self, login: &Login) -> Result<Option<http::HeaderValue>, Status> {
        let _guard = self.0.logging_in.lock().await;
        match login.cached_token() {
            Some(token) => Ok(token.text),
            None => login.accept(self.authenticate(login).await),
        }
    }

    /// Logs in again in the background after a failed call, if the token may be the cause. A restored etcd does not
    /// reject an earlier token, but waits for the Raft index in it.
    pub fn refresh_token(&self) {
        let is_suspect = |login: &Login| {
            self.0
                .pool
                .opened_at()
                .is_some_and(|at| login.has_simple_token_before(at))
        };
        let Some(login) = self.0.login.clone().filter(|login| is_suspect(login)) else {
            return;
        };
        let wire = self.clone();
        tokio::spawn(async move {
            if let Ok(_guard) = wire.0.logging_in.try_lock() {
                // After a failure, the old token stays.
                drop(login.accept(wire.authenticate(&login).await));
            }
        });
    }

    /// Sends the `Authenticate` RPC. The future is boxed to break a type cycle: logging in makes a call, and any call
    /// may log in.
    fn authenticate<'a>(
        &'a self,
        login: &'a Login,
    ) -> Pin<Box<dyn Future<Output = Result<tonic::Response<AuthenticateResponse>, Status>> + Send + 'a>> {
        let attempt = Attempt {
            deadline: tokio::time::Instant::now() + LOGIN_TIMEOUT,
            requires_leader: false,
        };
        Box::pin(async move {
            let request = timeout_at(attempt.deadline, login.request()).await;
            let request = request.map_err(|_| Status::deadline_exceeded("the credentials provider timed out"))??;
            let response = timeout_at(attempt.deadline, self.unary(AUTHENTICATE, &request, attempt)).await;
            let response = response.map_err(|_| Status::deadline_exceeded("no response"))?;
            response.inspect_err(|status| login.record_failure(request, status))
        })
    }
}
