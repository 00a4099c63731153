//! A stream's reference to an encoded event. Streams that hold the same event also share the charge for its memory, which
//! is released when the last of them has sent it.

use std::sync::{
    Arc, Mutex, MutexGuard, Weak,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::limits::{ENCODED_EVENT_OVERHEAD_BYTES, WATCH_CHARGE_BYTES};

/// One event encoded as a `WatchResponse` field: tag, length and message.
pub(crate) struct Encoded {
    pub field: Vec<u8>,
    /// Total size of the encodings that exist.
    pub alive_bytes: Arc<AtomicUsize>,
    pub charge: Mutex<Weak<Charge>>,
}

impl Encoded {
    fn charge(&self) -> MutexGuard<'_, Weak<Charge>> {
        self.charge.lock().expect("a panic aborts, so no lock is poisoned")
    }
}

impl Drop for Encoded {
    fn drop(&mut self) {
        self.alive_bytes.fetch_sub(self.field.len(), Relaxed);
    }
}

/// A function that releases a number of bytes.
pub type Release = Arc<dyn Fn(usize) + Send + Sync>;

/// The memory of some consecutive events.
pub(crate) struct Charge(AtomicUsize, Release);

impl Drop for Charge {
    fn drop(&mut self) {
        (self.1)(*self.0.get_mut());
    }
}

/// An event that a stream has to send. The default takes its place once it is sent.
#[derive(Clone, Default)]
pub struct HeldEvent {
    encoded: Option<Arc<Encoded>>,
    charge: Option<Arc<Charge>>,
}

impl HeldEvent {
    pub(crate) fn new(encoded: Arc<Encoded>) -> Self {
        let (encoded, charge) = (Some(encoded), None);
        Self { encoded, charge }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.encoded.as_ref().map_or(&[], |encoded| &encoded.field)
    }

    /// Returns the memory that no stream has been charged for.
    pub(crate) fn uncharged_bytes(&self) -> usize {
        if self
            .encoded
            .as_ref()
            .is_some_and(|encoded| encoded.charge().strong_count() > 0)
        {
            size_of::<Self>()
        } else {
            ENCODED_EVENT_OVERHEAD_BYTES + self.bytes().len()
        }
    }
}

/// Makes `events` share the existing charges, and creates the missing ones. Returns the size of the new charges, which
/// is passed to `release` as they are dropped.
pub(crate) fn charge(events: &mut [HeldEvent], release: &Release) -> usize {
    let new_charge = || Arc::new(Charge(AtomicUsize::new(0), Arc::clone(release)));
    let (mut current, mut total) = (new_charge(), 0);
    for event in events {
        let mut shared = event.encoded.as_ref().expect("the event is not sent yet").charge();
        event.charge = shared.upgrade();
        if event.charge.is_none() {
            (*shared, event.charge) = (Arc::downgrade(&current), Some(Arc::clone(&current)));
            let bytes = ENCODED_EVENT_OVERHEAD_BYTES - size_of::<HeldEvent>() + event.bytes().len();
            total += bytes;
            if current.0.fetch_add(bytes, Relaxed) + bytes >= WATCH_CHARGE_BYTES {
                current = new_charge();
            }
        }
    }
    total
}
