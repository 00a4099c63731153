//! Decides which requests get a line in the audit log, and makes their responses wait for it.
//!
//! Every handler starts and ends its request through `call`, which uses a [`PendingLine`]. The handler of a stream of
//! requests also records each of them, with a [`Requester`]. `details` describes a request, and `summary` a response.

pub(crate) mod details;
mod summary;

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use host::{
    audit::{AuditLog, Fields, WhenFull},
    limits::AUDIT_WRITE_TIMEOUT,
};
use proto::Error;

pub(crate) use self::summary::Summary;
use super::table::{Audited, Rpc};
use crate::{auth::FAILED_WITHOUT_QUORUM, limits::AUDIT_BEST_EFFORT_TIMEOUT};

/// The error for a request that has run, but whose line could not be written in time.
const NOT_RECORDED: Error = Error::Unavailable(
    "dipper: this member cannot write its audit log, so it withholds the result of this request. A change may have \
     been applied. Use another member, or run dipperctl doctor",
);

/// The interface through which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Grpc,
    Gateway,
    Console,
}

/// The audit requirement of a request. A denial is always recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    DenialOnly,
    /// The request is recorded, but is also served while the log fails.
    BestEffort,
    /// The request is served only if its line is written.
    Required,
}

impl Duty {
    /// Returns the duty of a call. `is_status_login` is set for the login of a tool that diagnoses the cluster.
    pub fn of(rpc: Rpc, message: &Bytes, is_exempt: bool, is_status_login: bool) -> Self {
        match rpc.audited() {
            Audited::Always if rpc == Rpc::Authenticate && (is_exempt || is_status_login) => Self::BestEffort,
            Audited::Always if rpc == Rpc::Alarm && details::lists_alarms(message) => Self::DenialOnly,
            Audited::Always => Self::Required,
            Audited::Data if rpc == Rpc::RestoreStatus && details::copies_users(message) => Self::Required,
            Audited::Data if !is_exempt => Self::Required,
            Audited::Data | Audited::Status | Audited::Each => Self::DenialOnly,
        }
    }

    /// Fails if a request with this duty must not run now.
    pub fn admit(self, log: &AuditLog) -> Result<(), Error> {
        if self == Self::Required && !log.admit() {
            return Err(proto::AUDIT_LOG_FAILS);
        }
        Ok(())
    }
}

/// The end of a request.
#[derive(Clone, Copy)]
pub(crate) enum Outcome<'a> {
    Ok(&'a Summary),
    /// The request was denied or has failed, with this text.
    Denied(&'a str),
    Failed(&'a str),
    /// The client went away before the result was known.
    Canceled,
}

impl<'a> Outcome<'a> {
    pub fn of_error(error: &'a Error) -> Self {
        let is_denial = matches!(
            error,
            Error::PermissionDenied
                | Error::UserEmpty
                | Error::InvalidAuthToken
                | Error::AuthOldRevision
                | Error::AuthFailed
        );
        if is_denial || *error == FAILED_WITHOUT_QUORUM {
            Self::Denied(error.text())
        } else {
            Self::Failed(error.text())
        }
    }

    /// Returns the fields of the outcome. `revision` stands in for a response that has none.
    fn fields(self, revision: Option<i64>) -> Fields {
        let result = |result| Fields::default().text("result", result);
        let (fields, revision) = match self {
            Self::Ok(summary) => (result("ok").and(&summary.fields), summary.revision.or(revision)),
            Self::Denied(error) => (result("denied").text("error", error), revision),
            Self::Failed(error) => (result("failed").text("error", error), revision),
            Self::Canceled => (result("canceled"), revision),
        };
        match revision {
            Some(revision) => fields.raw("revision", revision),
            None => fields,
        }
    }
}

/// The sender of a call or a stream.
pub(crate) struct Requester {
    pub log: Arc<AuditLog>,
    /// Empty without valid credentials.
    pub user: Bytes,
    /// The name in the connection's client certificate.
    pub certificate: Option<Bytes>,
    pub client: Option<SocketAddr>,
    pub via: Via,
}

impl Requester {
    /// Returns the duty of a request on this user's stream.
    pub fn data_duty(&self) -> Duty {
        if self.log.is_exempt(&self.user) {
            Duty::DenialOnly
        } else {
            Duty::Required
        }
    }

    /// Queues the line of a request, if `duty` calls for one. `revision` returns the member's current revision.
    pub fn record(
        &self,
        (rpc, duty): (Rpc, Duty),
        details: impl FnOnce() -> Fields,
        outcome: Outcome<'_>,
        revision: impl FnOnce() -> Option<i64>,
    ) -> Option<Receipt> {
        let is_denial = matches!(outcome, Outcome::Denied(_));
        if duty == Duty::DenialOnly && !is_denial {
            return None;
        }
        let via = match self.via {
            Via::Grpc => "grpc",
            Via::Gateway => "gateway",
            Via::Console => "console",
        };
        let certificate = self.certificate.as_ref().filter(|name| **name != self.user);
        let fields = Fields::default()
            .text("user", &self.user)
            .optional("certificate", certificate.map_or(&[][..], |name| name))
            .text("client", address(self.client))
            .text("via", via)
            .and(&details())
            .and(&outcome.fields(revision()));
        let is_required = duty == Duty::Required && !is_denial;
        let when_full = if is_required { WhenFull::Keep } else { WhenFull::Drop };
        Some(Receipt {
            seq: self.log.append(rpc.method(), fields, when_full)?,
            log: Arc::clone(&self.log),
            is_required: is_required && matches!(outcome, Outcome::Ok(_)),
        })
    }
}

/// Records a TLS handshake that failed because of the client's certificate.
pub(crate) fn record_rejected_certificate(log: &AuditLog, client: Option<SocketAddr>, error: &std::io::Error) {
    let fields = Fields::default().text("user", "").text("client", address(client));
    let fields = fields.and(&Outcome::Denied(&error.to_string()).fields(None));
    log.append("Handshake", fields, WhenFull::Drop);
}

/// Returns the `client` field for an address, which is `None` on a Unix socket.
fn address(client: Option<SocketAddr>) -> String {
    let canonical = |client: SocketAddr| SocketAddr::new(client.ip().to_canonical(), client.port()).to_string();
    client.map_or_else(|| "socket".to_owned(), canonical)
}

/// The line of a call in progress. Dropping it records that the call was canceled.
pub(crate) struct PendingLine {
    pub requester: Requester,
    pub rpc: Rpc,
    pub duty: Duty,
    pub message: Bytes,
}

impl PendingLine {
    /// Queues the line. Afterwards, only a denial gets another one.
    pub fn end(&mut self, outcome: Outcome<'_>, revision: Option<i64>) -> Option<Receipt> {
        let duty = std::mem::replace(&mut self.duty, Duty::DenialOnly);
        let details = || details::of_request(self.rpc, &self.message, matches!(outcome, Outcome::Ok(_)));
        self.requester.record((self.rpc, duty), details, outcome, || revision)
    }
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        if self.rpc == Rpc::Authenticate {
            // The name is unverified, and could be a password that was typed in its place.
            self.requester.user = Bytes::new();
        }
        drop(self.end(Outcome::Canceled, None));
    }
}

/// A queued line that a response must wait for.
#[must_use]
pub(crate) struct Receipt {
    log: Arc<AuditLog>,
    seq: u64,
    is_required: bool,
}

impl Receipt {
    /// Makes `earlier` stand for `later` too.
    pub fn merge(earlier: &mut Option<Self>, later: Option<Self>) {
        if let Some(mut later) = later {
            later.is_required |= earlier.as_ref().is_some_and(|earlier| earlier.is_required);
            *earlier = Some(later);
        }
    }

    /// Waits until the line is written. Fails if the response must not be sent.
    pub async fn wait(receipt: Option<Self>) -> Result<(), Error> {
        let Some(Self { log, seq, is_required }) = receipt else {
            return Ok(());
        };
        if !is_required && log.is_failing() {
            return Ok(());
        }
        let timeout = if is_required {
            AUDIT_WRITE_TIMEOUT
        } else {
            AUDIT_BEST_EFFORT_TIMEOUT
        };
        // The future is boxed to keep that of a request without a line small.
        if Box::pin(log.written(seq, timeout)).await || !is_required {
            Ok(())
        } else {
            Err(NOT_RECORDED)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_the_users_is_recorded_even_for_an_exempt_user() {
        for (copies_users, expected) in [(false, Duty::DenialOnly), (true, Duty::Required)] {
            let request = proto::restore::RestoreStatusRequest {
                copies_users,
                ..proto::restore::RestoreStatusRequest::default()
            };
            let message = prost::Message::encode_to_vec(&request).into();
            assert_eq!(Duty::of(Rpc::RestoreStatus, &message, true, false), expected);
        }
    }
}
