//! The public [`Error`] type, and the classification of gRPC statuses. The classification is the most safety-critical
//! code in this crate, because it decides whether a write may be retried.
//!
//! | Failure                                                | Read          | Write           |
//! |--------------------------------------------------------|---------------|-----------------|
//! | no connection, or request never sent                   | next endpoint | next endpoint   |
//! | `no leader`, `not leader`, a failing audit log         | next endpoint | next endpoint   |
//! | `request timed out`, `server stopped`, lost connection | next endpoint | unknown outcome |
//! | any other known etcd error                             | return error  | return error    |
//! | undecodable response                                   | return error  | unknown outcome |
//!
//! See `transport::retry` for backoff and `transport::route` for endpoint selection.

use std::{error, fmt, time::Duration};

use tonic::{Code, Status};

/// Metadata key under which a Dipper member attaches the leader's client URL to an error.
pub(crate) const LEADER_HINT: &str = "dipper-leader";

const FAILED_CONDITION: &str = "a condition of the update is false, so nothing was written";

/// An error returned by a [`Client`](crate::Client) call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The server rejected the request.
    Server {
        /// The gRPC status code.
        code: Code,
        /// The server's error message.
        text: String,
        /// The error as an enum, if `text` is one of etcd's known messages. See [`Error::row`].
        row: Option<proto::Error>,
    },
    /// A watch needs revisions that were compacted. The remaining history starts at `compact_revision`.
    ///
    /// A watch also fails with this error if the cluster was restored from a backup. `compact_revision` is then a
    /// revision of the restored cluster, and can be lower than those already delivered.
    ///
    /// A read at a compacted revision fails with [`Error::Server`] instead. [`Error::row`] returns
    /// `ServerError::Compacted` in both cases.
    Compacted { compact_revision: i64 },
    /// No endpoint was reachable before the deadline. The request changed nothing.
    ///
    /// When a call reaches its deadline, `cause` ends with the endpoints, as in `(endpoints a:2379, b:2379)`.
    Unavailable { cause: String },
    /// The deadline passed during a read, or before a write was sent. The request changed nothing.
    ///
    /// `cause` ends with the endpoints, as for [`Error::Unavailable`].
    Timeout { cause: String },
    /// A write was sent, but its result is unknown. It may have been applied, or may still be applied later.
    ///
    /// Retry the write only if it is idempotent or guarded by a transaction comparison.
    UnknownOutcome { cause: String },
    /// An endpoint is invalid, or none was given. See [`ClientBuilder::endpoints`](crate::ClientBuilder::endpoints) for
    /// the accepted forms.
    BadEndpoint { endpoint: String, cause: String },
}

impl Error {
    /// Returns the specific [`ServerError`](crate::ServerError), if the server sent one of etcd's known errors.
    ///
    /// Use this instead of matching on error messages. The method is called `row` because each known error is a row in
    /// the table of etcd's errors.
    ///
    /// ```no_run
    /// # async fn release(client: dipper_client::Client, id: i64) -> Result<(), dipper_client::Error> {
    /// use dipper_client::ServerError;
    ///
    /// match client.lease_revoke(id).await {
    ///     Ok(_) => println!("revoked"),
    ///     Err(error) if error.row() == Some(&ServerError::LeaseNotFound) => println!("already expired"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn row(&self) -> Option<&proto::Error> {
        match self {
            Self::Server { row, .. } => row.as_ref(),
            Self::Compacted { .. } => Some(&proto::Error::Compacted),
            _ => None,
        }
    }

    /// Returns the name of the error, if it is one of Dipper's own that a program can act on.
    pub fn reason(&self) -> Option<proto::Reason> {
        match self {
            Self::Server { text, .. } => proto::Reason::of_text(text),
            // The client has retried the error until its deadline.
            Self::Unavailable { cause } | Self::Timeout { cause } => {
                proto::Reason::of_text(&cause[cause.find("dipper: ")?..])
            }
            _ => None,
        }
    }

    /// Returns whether no connection was made because one side rejected the other's certificate, or does not speak TLS.
    /// Unlike an outage, that does not pass.
    pub fn is_tls_mismatch(&self) -> bool {
        let (Self::Unavailable { cause } | Self::Timeout { cause }) = self else {
            return false;
        };
        let cause = cause.split_once(" (endpoint").map_or(&cause[..], |(cause, _)| cause);
        ["ertificate", "UnknownCA", "InvalidContentType"]
            .iter()
            .any(|text| cause.contains(text))
    }

    /// Returns true for [`Error::UnknownOutcome`]: the write may or may not have been applied.
    pub fn is_unknown_outcome(&self) -> bool {
        matches!(self, Self::UnknownOutcome { .. })
    }

    /// Returns whether [`Stm::run`](crate::Stm::run) wrote nothing because a condition of
    /// [`Stm::when`](crate::Stm::when) was false.
    pub fn is_failed_condition(&self) -> bool {
        matches!(self, Self::Server { text, .. } if text == FAILED_CONDITION)
    }

    /// Returns whether the cluster was unreachable, overloaded or without a leader, as opposed to rejecting the
    /// request.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::Timeout { .. } | Self::UnknownOutcome { .. } => true,
            Self::Server { row: Some(row), .. } => {
                classify_server_error(row) != Disposition::Final || *row == proto::Error::RequestTooManyRequests
            }
            Self::Server { code, .. } => matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled),
            Self::Compacted { .. } | Self::BadEndpoint { .. } => false,
        }
    }

    pub(crate) fn failed_condition() -> Self {
        Self::from_text(Code::FailedPrecondition, FAILED_CONDITION)
    }

    /// Returns the error of a handle whose background task was dropped with its runtime.
    pub(crate) fn runtime_gone() -> Self {
        let cause = "the tokio runtime of the background task has shut down".to_owned();
        Self::Unavailable { cause }
    }

    /// Parses an error message that etcd sends outside a gRPC status, such as a watch's `cancel_reason`.
    pub(crate) fn from_text(code: Code, text: &str) -> Self {
        // etcd may wrap the message in Go's status format, `rpc error: code = ... desc = ...`. Strip that wrapper.
        let text = text.split_once(" desc = ").map_or(text, |(_, text)| text);
        let row = parse_server_error(text);
        let code = row.as_ref().map_or(code, |row| Code::from_i32(row.code() as i32));
        Self::Server {
            code,
            text: text.to_owned(),
            row,
        }
    }

    pub(crate) fn timeout(after: Duration) -> Self {
        Self::Timeout {
            cause: format!("no response within {after:?}"),
        }
    }

    /// Appends `endpoints` to the cause of a connection error or timeout. Returns other errors unchanged.
    pub(crate) fn at(mut self, endpoints: &[impl AsRef<str>]) -> Self {
        if let Self::Unavailable { cause } | Self::Timeout { cause } = &mut self {
            let noun = if endpoints.len() == 1 { "endpoint" } else { "endpoints" };
            let names: Vec<&str> = endpoints.iter().map(AsRef::as_ref).collect();
            *cause = format!("{cause} ({noun} {})", names.join(", "));
        }
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { row: Some(row), .. } => f.write_str(row.text()),
            Self::Server { code, text, .. } => write!(f, "rpc error: code = {code:?} desc = {text}"),
            Self::Compacted { .. } => f.write_str(proto::Error::Compacted.text()),
            Self::Unavailable { cause } => write!(f, "no endpoint is available: {cause}"),
            Self::Timeout { cause } => write!(f, "context deadline exceeded: {cause}"),
            // Omit "outcome unknown" here, because the server reported that it applied the write. Only the response is
            // missing.
            Self::UnknownOutcome { cause } if cause.contains("dipper: the request was applied") => f.write_str(cause),
            Self::UnknownOutcome { cause } => write!(f, "the outcome of the write is unknown: {cause}"),
            Self::BadEndpoint { endpoint, cause } => write!(f, "bad endpoint {endpoint:?}: {cause}"),
        }
    }
}

impl error::Error for Error {}

/// An error proving that a request was never sent, because there was no connection or the stream had already closed.
#[derive(Clone, Debug)]
pub(crate) struct NotSent(String);

impl NotSent {
    pub fn new(why: impl fmt::Display) -> Self {
        Self(why.to_string())
    }
}

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl error::Error for NotSent {}

/// The classification of a failed attempt, which determines whether it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// The server rejected the request, and a retry would fail the same way.
    Final,
    /// The request was not executed, so it can be retried on any member.
    NotExecuted,
    /// The request may have been executed.
    Indeterminate,
}

/// Classifies a failed write according to the table in the module documentation.
pub(crate) fn classify_write(status: &Status) -> Disposition {
    if was_never_sent(status) || status.message() == proto::AUDIT_LOG_FAILS.text() {
        return Disposition::NotExecuted;
    }
    match parse_server_error(status.message()) {
        Some(row) => classify_server_error(&row),
        None => match status.code() {
            Code::InvalidArgument
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::AlreadyExists => Disposition::Final,
            // An oversized request is never executed, but an oversized response follows a write that was. Both have the
            // same status code, so check the message.
            Code::ResourceExhausted if status.message().contains("received message larger than max") => {
                Disposition::Final
            }
            _ => Disposition::Indeterminate,
        },
    }
}

/// Classifies a failed read. The read is retryable if it might succeed on another member.
pub(crate) fn classify_read(status: &Status) -> Disposition {
    if was_never_sent(status) {
        return Disposition::NotExecuted;
    }
    match parse_server_error(status.message()) {
        Some(row) => classify_server_error(&row),
        None => match status.code() {
            Code::Unavailable | Code::DeadlineExceeded => Disposition::Indeterminate,
            // A proxy has ended the response early, because it has lost the member or found the stream idle.
            Code::Unknown if status.message().contains("missing grpc-status") => Disposition::Indeterminate,
            // A status that has an error source did not come from the server. The local transport generated it after
            // losing the connection.
            Code::Cancelled | Code::Internal | Code::Unknown if error::Error::source(status).is_some() => {
                Disposition::Indeterminate
            }
            _ => Disposition::Final,
        },
    }
}

fn classify_server_error(row: &proto::Error) -> Disposition {
    use proto::Error::{
        Canceled, DeadlineExceeded, LeaderChanged, NoLeader, NotLeader, NotSupportedForLearner, Stopped, Timeout,
        TimeoutDueToConnectionLost, TimeoutDueToLeaderFail, TimeoutWaitAppliedIndex,
    };
    match row {
        // A learner rejects requests without executing them.
        NoLeader | NotLeader | NotSupportedForLearner => Disposition::NotExecuted,
        Canceled
        | DeadlineExceeded
        | LeaderChanged
        | Stopped
        | Timeout
        | TimeoutDueToConnectionLost
        | TimeoutDueToLeaderFail
        | TimeoutWaitAppliedIndex => Disposition::Indeterminate,
        _ => Disposition::Final,
    }
}

/// Converts `status` to the public [`Error`] that the caller receives if the request is not retried.
pub(crate) fn from_status(status: &Status) -> Error {
    let text = status.message();
    match parse_server_error(text) {
        None if was_never_sent(status)
            || (status.code() == Code::Unavailable && error::Error::source(status).is_some()) =>
        {
            Error::Unavailable {
                cause: with_sources(status),
            }
        }
        row => Error::Server {
            code: status.code(),
            text: text.to_owned(),
            row,
        },
    }
}

/// Returns whether the server sent this status, as opposed to the local transport generating it.
pub(crate) fn is_from_server(status: &Status) -> bool {
    error::Error::source(status).is_none()
}

/// Returns the status message followed by its chain of causes, which ends with the operating system's error.
pub(crate) fn with_sources(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = error::Error::source(status);
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

/// Returns whether the request was never sent, because no connection existed or the connection was closing.
fn was_never_sent(status: &Status) -> bool {
    let mut cause = error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<NotSent>() {
            return true;
        }
        cause = error.source();
    }
    false
}

fn parse_server_error(text: &str) -> Option<proto::Error> {
    proto::Error::TABLE.iter().find(|row| row.text() == text).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unexecuted_writes_are_retryable() {
        for row in proto::Error::TABLE {
            let status = Status::new(Code::from_i32(row.code() as i32), row.text());
            let retryable = classify_write(&status) == Disposition::NotExecuted;
            assert_eq!(
                retryable,
                matches!(
                    row,
                    proto::Error::NoLeader | proto::Error::NotLeader | proto::Error::NotSupportedForLearner
                ),
                "{row:?}"
            );
            if row.text().contains("timed out") {
                assert_eq!(classify_write(&status), Disposition::Indeterminate, "{row:?}");
            }
        }
    }

    #[test]
    fn unrecognized_error_leaves_write_outcome_unknown_unless_the_request_was_rejected() {
        assert_eq!(
            classify_write(&Status::unavailable("error reading a body")),
            Disposition::Indeterminate
        );
        assert_eq!(
            classify_write(&Status::unknown("raft proposal dropped")),
            Disposition::Indeterminate
        );
        assert_eq!(
            classify_write(&Status::resource_exhausted("reply too large")),
            Disposition::Indeterminate
        );
        let too_large = "grpc: received message larger than max (2 vs. 1)";
        assert_eq!(
            classify_write(&Status::resource_exhausted(too_large)),
            Disposition::Final
        );
        assert_eq!(classify_write(&Status::unimplemented("no")), Disposition::Final);
    }

    #[test]
    fn connect_failure_is_classified_as_not_executed() {
        let status = Status::from_error(Box::new(NotSent::new("refused")));
        assert_eq!(classify_write(&status), Disposition::NotExecuted);
        assert!(matches!(from_status(&status), Error::Unavailable { .. }));
    }

    #[test]
    fn error_messages_match_etcd() {
        let error = from_status(&Status::out_of_range(proto::Error::Compacted.text()));
        assert_eq!(error.row(), Some(&proto::Error::Compacted));
        assert_eq!(
            error.to_string(),
            "etcdserver: mvcc: required revision has been compacted"
        );
        assert_eq!(
            from_status(&Status::unknown("x")).to_string(),
            "rpc error: code = Unknown desc = x"
        );
    }
}
