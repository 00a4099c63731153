//! What a command needs from the program that runs it.
#![expect(async_fn_in_trait, reason = "a command runs on one thread")]

use std::{any::Any, sync::Arc};

use dipper_client::Client;
use kv::{RocksEngine, View};
use proto::node::Place;

use crate::{copy::download::Download, failure::Failure};

/// A cluster, with the endpoints and the credentials that the operator has given for it.
pub trait Site {
    /// Returns the endpoints.
    fn endpoints(&self) -> &[String];

    /// Returns a client for `endpoints` with these credentials.
    fn connect(&self, endpoints: &[String]) -> Result<Client, Failure>;

    /// Returns the cluster's members.
    async fn members(&self) -> Result<Vec<Member>, Failure>;

    /// Returns the user's name and password, unless a certificate or a token names the user.
    fn login(&self) -> Result<Option<(&str, &str)>, Failure>;

    /// Returns a client for the endpoints.
    fn client(&self) -> Result<Client, Failure> {
        self.connect(self.endpoints())
    }
}

/// One member of a [`Site`].
pub struct Member {
    pub name: String,
    pub is_learner: bool,
    /// A client of this member alone, if it has ever started.
    pub client: Option<Client>,
}

/// The person who runs a command, and the process that it runs in.
pub trait Operator {
    /// Fails unless the command may go on.
    async fn confirm(&self, question: Question) -> Result<(), Failure>;

    /// Resolves when the operator interrupts the command. From the first call on, that no longer ends the process.
    async fn interrupted(&self);

    /// Keeps an interrupt or a hangup from ending the process, because the source is about to be closed.
    fn protect(&self) -> Result<(), Failure>;

    /// Imports a snapshot into scratch space.
    async fn import(&self, download: Download) -> Result<Backup, Failure>;
}

/// A decision that the operator confirms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    MoveAll,
    /// Prefixes move into a cluster that is in use.
    MoveInto,
    /// No client watches the prefixes on the destination.
    MoveUnwatched,
}

/// A state in scratch space.
pub struct Backup {
    pub view: Arc<View<RocksEngine>>,
    /// The position of its last change in its archive. It is 0 for a snapshot file.
    pub place: Place,
    /// The value that keeps the files until it is dropped.
    pub files: Box<dyn Any + Send>,
}
