//! Closes the open connections whose certificates the member no longer accepts.
//!
//! A revoked certificate's connections are cut immediately. The removal of a CA also ends each rotation, when connections
//! with replaced certificates are still open. Those get [`DISTRUSTED_CONNECTION_GRACE`] to finish their requests.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

use proto::{cutoff::Cutoff, stream::Stream};
use rustls::{
    client::danger::ServerCertVerifier as _,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::ClientCertVerifier as _,
};
use tokio::sync::SetOnce;

use super::{certificate::Certificate, files::Files};
use crate::limits::DISTRUSTED_CONNECTION_GRACE;

pub(super) const DISTRUSTED: &str = "the certificate's CA is no longer trusted";

/// The connections on which the other side has presented a certificate.
#[derive(Default)]
pub(super) struct Certified(Mutex<Vec<Connection>>);

struct Connection {
    presented: Arc<Presented>,
    cutoff: Weak<Cutoff>,
}

/// The certificate chain that the other side of a connection has presented.
pub struct Presented {
    chain: Vec<CertificateDer<'static>>,
    /// The serial numbers of the whole chain.
    serials: Vec<Vec<u8>>,
    /// The name that this member has dialled, or `None` if it has accepted the connection.
    server: Option<ServerName<'static>>,
    /// The time of the handshake. A connection outlasts its certificate's expiry.
    at: UnixTime,
    distrusted_at: SetOnce<Instant>,
}

impl Presented {
    /// Resolves once the chain's CA has been removed. The connection should then close gracefully, before it is cut.
    pub async fn distrusted(&self) {
        self.distrusted_at.wait().await;
    }

    pub(super) fn is_trusted_by(&self, files: &Files) -> bool {
        let (Some(verifier), Some((leaf, intermediates))) = (&files.verifier, self.chain.split_first()) else {
            return true;
        };
        match &self.server {
            Some(_) if !files.verifies_servers => true,
            Some(name) => verifier
                .verify_server_cert(leaf, intermediates, name, &[], self.at)
                .is_ok(),
            None => verifier.verify_client_cert(leaf, intermediates, self.at).is_ok(),
        }
    }
}

impl Certified {
    /// Adds a connection whose other side has presented `chain`, as the `server` with that name or else as a client.
    pub fn add(
        &self,
        stream: &mut Stream,
        chain: &[Certificate],
        server: Option<ServerName<'static>>,
    ) -> Arc<Presented> {
        let presented = Arc::new(Presented {
            chain: stream.certificates().to_vec(),
            serials: chain.iter().map(|certificate| certificate.serial.clone()).collect(),
            server,
            at: UnixTime::now(),
            distrusted_at: SetOnce::new(),
        });
        let connection = Connection {
            presented: Arc::clone(&presented),
            cutoff: Arc::downgrade(stream.cutoff()),
        };
        let mut connections = self.lock();
        if connections.len() == connections.capacity() {
            // Leaving room for as many again keeps these scans rare, and bounds the list by twice the open connections.
            connections.retain(|connection| connection.cutoff.strong_count() > 0);
            let open = connections.len();
            connections.reserve_exact(open);
        }
        connections.push(connection);
        presented
    }

    /// Closes the connections with a `revoked` serial number, and returns how many those were.
    pub fn close_revoked(&self, revoked: &BTreeSet<Vec<u8>>) -> usize {
        self.cut(|presented| check(&presented.serials, revoked).err())
    }

    /// Begins to close the connections whose chain `files` do not trust, and returns how many those are.
    pub fn distrust(&self, files: &Files) -> usize {
        // Checking thousands of signatures must not hold up handshakes.
        let open: Vec<_> = {
            let connections = self.lock();
            let open = connections.iter().filter(|one| one.cutoff.strong_count() > 0);
            open.map(|one| Arc::clone(&one.presented)).collect()
        };
        let mut verdicts = HashMap::new();
        let distrusted = open.iter().filter(|presented| {
            let verdict = verdicts.entry((&presented.chain, &presented.server));
            !*verdict.or_insert_with(|| presented.is_trusted_by(files))
                && presented.distrusted_at.set(Instant::now()).is_ok()
        });
        distrusted.count()
    }

    /// Closes the distrusted connections whose grace period is over.
    pub fn close_overdue(&self) {
        self.cut(|presented| {
            let is_overdue = presented.distrusted_at.get()?.elapsed() >= DISTRUSTED_CONNECTION_GRACE;
            is_overdue.then(|| DISTRUSTED.to_owned())
        });
    }

    /// Cuts the connections for which there is a `reason`, and returns how many those were.
    fn cut(&self, reason: impl Fn(&Presented) -> Option<String>) -> usize {
        let mut closed = 0;
        self.lock().retain(|connection| {
            let Some(cutoff) = connection.cutoff.upgrade() else {
                return false;
            };
            let Some(reason) = reason(&connection.presented) else {
                return true;
            };
            cutoff.trigger(reason);
            closed += 1;
            false
        });
        closed
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fails if one of `serials` is `revoked`.
pub(super) fn check<'a>(
    serials: impl IntoIterator<Item = &'a Vec<u8>>,
    revoked: &BTreeSet<Vec<u8>>,
) -> Result<(), String> {
    match serials.into_iter().find(|serial| revoked.contains(*serial)) {
        Some(serial) => Err(format!("certificate serial {} revoked", hex::encode(serial))),
        None => Ok(()),
    }
}
