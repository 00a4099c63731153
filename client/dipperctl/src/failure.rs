//! Command failures: etcdctl's exit codes and its one-line message on standard error.

use std::{error, fmt, io, path::Path};

use dipper_client::{Code, Error, ServerError};
use host::{StartError, snapshots::FileError};
use prost::Message;

/// Start of the message for a timeout or an unreachable member. etcdctl prints the same words for both.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded: ";
/// Start of the message for a rejected certificate, which a longer timeout would not fix.
const TLS_FAILED: &str = "TLS handshake failed: ";
/// What rustls reports if the server responds in plaintext.
const NOT_TLS: &str = "InvalidContentType";

/// etcdctl's exit codes (`pkg/cobrautl`), which scripts depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Error = 1,
    BadConnection = 2,
    InvalidInput = 3,
    BadFeature = 4,
    Interrupted = 5,
    Io = 6,
    /// `check consistency` found a violation. etcdctl has neither this code nor the next.
    Inconsistent = 7,
    Inconclusive = 8,
    BadArguments = 128,
}

/// A command failure, printed as `Error: <message>`. An empty message prints nothing.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    pub message: String,
    pub cause: Cause,
}

/// The states that can have caused a failure, which `support::obstacles` then looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The command has worded the message itself, possibly around the error of a request.
    Unknown,
    /// No state: the message says everything.
    Explained,
    /// The state of an endpoint, or of its cluster.
    Endpoint,
    /// The same, and the request was refused for lack of space.
    NoSpace,
    /// The state of any member.
    AnyMember,
    /// The same, and a change of members was refused because a voter is down.
    Unhealthy,
}

impl Cause {
    pub fn of(error: &Error) -> Self {
        match (error, error.row()) {
            (_, Some(ServerError::Unhealthy)) => Self::Unhealthy,
            (_, Some(ServerError::BadLeaderTransferee)) => Self::AnyMember,
            (_, Some(ServerError::NoSpace)) => Self::NoSpace,
            _ if error.is_tls_mismatch() => Self::Explained,
            (_, Some(ServerError::NotSupportedForLearner | ServerError::Corrupt | ServerError::Compacted))
            | (
                Error::Timeout { .. }
                | Error::Unavailable { .. }
                | Error::UnknownOutcome { .. }
                | Error::Server {
                    code: Code::Unavailable | Code::DeadlineExceeded,
                    ..
                },
                _,
            ) => Self::Endpoint,
            _ => Self::Explained,
        }
    }
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            cause: Cause::Unknown,
        }
    }

    /// Records the states that can have caused this failure.
    pub fn with_cause(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    pub fn arguments(message: impl Into<String>) -> Self {
        Self::new(Exit::BadArguments, message)
    }

    pub fn input(message: impl Into<String>) -> Self {
        Self::new(Exit::InvalidInput, message)
    }

    pub fn of_file(path: &Path, error: &io::Error) -> Self {
        Self::new(Exit::Io, format!("{}: {error}", path.display()))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // etcdctl authenticates while connecting, so it reports a failed login as a connection error.
        let exit = match error.row() {
            Some(ServerError::AuthFailed) => Exit::BadConnection,
            _ => Exit::Error,
        };
        Self::new(exit, explain(&error)).with_cause(Cause::of(&error))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(Exit::Io, error.to_string())
    }
}

impl From<archive::Error> for Failure {
    fn from(error: archive::Error) -> Self {
        Self::new(Exit::Error, error.to_string())
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        Self::new(Exit::Error, error.to_string())
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Self {
        Self::new(Exit::Error, error.to_string())
    }
}

impl From<transfer::Failure> for Failure {
    fn from(failure: transfer::Failure) -> Self {
        let mut worded = match *failure.cause {
            transfer::Cause::Request(error) => error.into(),
            transfer::Cause::Other(error) => match error.downcast::<Self>() {
                Ok(own) => *own,
                Err(other) => Self::new(Exit::Error, other.to_string()),
            },
            transfer::Cause::Arguments(text) => Self::arguments(text),
            transfer::Cause::Unsupported(text) => Self::new(Exit::BadFeature, text),
            transfer::Cause::Io(text) => Self::new(Exit::Io, text),
            cause @ transfer::Cause::Interrupted => Self::new(Exit::Interrupted, cause.to_string()),
            cause @ (transfer::Cause::Refused(_) | transfer::Cause::Plan(_)) => {
                Self::new(Exit::Error, cause.to_string())
            }
        };
        worded.message.insert_str(0, failure.context);
        for sentence in failure.advice {
            worded.message = format!("{}. {sentence}", worded.message);
        }
        worded
    }
}

impl From<Failure> for transfer::Failure {
    fn from(failure: Failure) -> Self {
        Self::other(failure)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl error::Error for Failure {}

/// Returns the message that etcdctl prints for `error`, followed by the cause of a connection error.
pub fn explain(error: &Error) -> String {
    match error {
        Error::Timeout { cause } | Error::Unavailable { cause } if cause.contains(NOT_TLS) => {
            format!("{TLS_FAILED}{cause}. If the port serves plaintext, use http://")
        }
        Error::Timeout { cause } | Error::Unavailable { cause } if error.is_tls_mismatch() => {
            format!("{TLS_FAILED}{cause}")
        }
        Error::Timeout { cause } | Error::Unavailable { cause } => format!("{DEADLINE_EXCEEDED}{cause}"),
        other => other.to_string(),
    }
}

/// Returns the cause of a connection error without the endpoints that the client appends to it.
pub fn without_endpoints(cause: &str) -> &str {
    cause.split_once(" (endpoint").map_or(cause, |(cause, _)| cause)
}

/// Fails with gRPC's error text if `message` is larger than `max` bytes. A `max` of 0 means unlimited.
pub fn check_message_size(action: &str, message: &impl Message, max: usize) -> Result<(), Failure> {
    let length = message.encoded_len();
    if max == 0 || length <= max {
        return Ok(());
    }
    let text = format!("rpc error: code = ResourceExhausted desc = {action} larger than max ({length} vs. {max})");
    Err(Failure::new(Exit::Error, text))
}
