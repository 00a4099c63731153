//! The error of a command.

use std::{error, fmt, io};

use dipper_client::Error;

use crate::plan::Refusal;

/// The reason why a command has stopped, with what it was doing and what to do next.
#[derive(Debug)]
pub struct Failure {
    /// The start of the message, or empty.
    pub context: &'static str,
    pub cause: Box<Cause>,
    /// Sentences that follow the cause.
    pub advice: Vec<String>,
}

/// The kinds of failures. A text is a complete message.
#[derive(Debug)]
pub enum Cause {
    /// The state of the clusters does not allow the command.
    Plan(Refusal),
    /// A check or a copy has found a problem.
    Refused(String),
    /// The operator's arguments cannot be right.
    Arguments(String),
    /// A cluster lacks a feature.
    Unsupported(String),
    /// The local disk has failed.
    Io(String),
    Request(Error),
    Interrupted,
    /// An error of the calling program, or of a library.
    Other(Box<dyn error::Error + Send>),
}

impl Failure {
    pub fn refused(text: impl Into<String>) -> Self {
        Cause::Refused(text.into()).into()
    }

    pub fn other(error: impl error::Error + Send + 'static) -> Self {
        Cause::Other(Box::new(error)).into()
    }

    /// Returns the failure for a destination that can no longer converge with the source.
    pub(crate) fn diverged(why: &str) -> Self {
        Self::refused(why).advise(
            "Check the endpoints. If the source has lost writes, the standby may have the only copy of some writes, so save \
             a snapshot of it. To replace the standby's keys, add --refill; restore an etcd from a new snapshot",
        )
    }

    #[must_use]
    pub fn advise(mut self, sentence: impl Into<String>) -> Self {
        self.advice.push(sentence.into());
        self
    }

    #[must_use]
    pub fn context(mut self, context: &'static str) -> Self {
        self.context = context;
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.context, self.cause)?;
        self.advice.iter().try_for_each(|sentence| write!(f, ". {sentence}"))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plan(refusal) => write!(f, "{refusal:?}"),
            Self::Refused(text) | Self::Arguments(text) | Self::Unsupported(text) | Self::Io(text) => f.write_str(text),
            Self::Request(error) => error.fmt(f),
            Self::Interrupted => f.write_str("interrupted"),
            Self::Other(error) => error.fmt(f),
        }
    }
}

impl From<Cause> for Failure {
    fn from(cause: Cause) -> Self {
        Self {
            context: "",
            cause: Box::new(cause),
            advice: Vec::new(),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Cause::Plan(refusal).into()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Cause::Request(error).into()
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Cause::Io(error.to_string()).into()
    }
}

impl From<archive::Error> for Failure {
    fn from(error: archive::Error) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<host::StartError> for Failure {
    fn from(error: host::StartError) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<host::snapshots::FileError> for Failure {
    fn from(error: host::snapshots::FileError) -> Self {
        Self::refused(error.to_string())
    }
}
