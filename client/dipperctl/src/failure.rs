//! Command failures: etcdctl's exit codes and its one-line message on standard error.

use dipper_client::{Error, ServerError};
use host::{StartError, backup::FileError};
use prost::Message;

/// etcdctl's exit codes (`pkg/cobrautl`), which scripts depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Error = 1,
    BadConnection = 2,
    InvalidInput = 3,
    BadFeature = 4,
    Interrupted = 5,
    Io = 6,
    BadArguments = 128,
}

/// A command failure, printed as `Error: <message>`. An empty message prints nothing.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    pub message: String,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
        }
    }

    pub fn arguments(message: impl Into<String>) -> Self {
        Self::new(Exit::BadArguments, message)
    }

    pub fn input(message: impl Into<String>) -> Self {
        Self::new(Exit::InvalidInput, message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // etcdctl authenticates while connecting, so it reports a failed login as a connection error.
        let exit = match error.row() {
            Some(ServerError::AuthFailed) => Exit::BadConnection,
            _ => Exit::Error,
        };
        Self::new(exit, explain(&error))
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

/// Returns the message that etcdctl prints for `error`. Timeouts and unreachable members are both reported as "context
/// deadline exceeded".
pub fn explain(error: &Error) -> String {
    match error {
        // Show certificate errors, because waiting longer would not fix them.
        Error::Timeout { cause } | Error::Unavailable { cause } if cause.contains("ertificate") => cause.clone(),
        Error::Timeout { .. } | Error::Unavailable { .. } => "context deadline exceeded".to_owned(),
        other => other.to_string(),
    }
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
