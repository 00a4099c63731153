//! Closes the open connections whose certificates a new revocation list names.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use proto::{cutoff::Cutoff, stream::Stream};

use super::certificate::Certificate;

/// The connections on which the other side has presented a certificate.
#[derive(Default)]
pub(super) struct Certified(Mutex<Vec<Connection>>);

struct Connection {
    /// The serial numbers of the whole chain.
    serials: Vec<Vec<u8>>,
    cutoff: Weak<Cutoff>,
}

impl Certified {
    pub fn add(&self, stream: &mut Stream, chain: &[Certificate]) {
        let connection = Connection {
            serials: chain.iter().map(|certificate| certificate.serial.clone()).collect(),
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
    }

    /// Closes the connections with a `revoked` serial number, and returns how many those were.
    pub fn close(&self, revoked: &BTreeSet<Vec<u8>>) -> usize {
        let mut closed = 0;
        self.lock().retain(|connection| {
            let Some(cutoff) = connection.cutoff.upgrade() else {
                return false;
            };
            let Err(reason) = check(&connection.serials, revoked) else {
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
