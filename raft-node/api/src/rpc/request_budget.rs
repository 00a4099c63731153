//! Bounds the memory of large requests, from their first frame until the last reference to their bytes is dropped.
//!
//! A request that does not fit is rejected, not delayed. Its unread frames would fill the connection's flow-control
//! window, and the admitted requests on that connection could then never finish.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use proto::Error;

/// The total size of a member's large requests in progress.
#[derive(Default)]
pub(crate) struct RequestBytes(AtomicUsize);

pub(crate) static IN_PROGRESS: RequestBytes = RequestBytes(AtomicUsize::new(0));

impl RequestBytes {
    /// Reserves `bytes`, unless the total has already reached `total_max`. One request may exceed the limit, so that
    /// any size that `--max-request-bytes` allows can succeed.
    pub(crate) fn reserve(&'static self, bytes: usize, total_max: usize) -> Result<Reservation, Error> {
        let add = |total| (total < total_max).then_some(total + bytes);
        match self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(Reservation { total: self, bytes }),
            Err(_) => Err(Error::RequestTooManyRequests),
        }
    }
}

/// The memory of one request, released on drop.
pub(crate) struct Reservation {
    total: &'static RequestBytes,
    bytes: usize,
}

impl Reservation {
    /// Keeps the reservation until `message` and all its slices are dropped.
    pub(crate) fn attach(self, message: Bytes) -> Bytes {
        struct Reserved {
            message: Bytes,
            _reservation: Reservation,
        }
        impl AsRef<[u8]> for Reserved {
            fn as_ref(&self) -> &[u8] {
                &self.message
            }
        }
        Bytes::from_owner(Reserved {
            message,
            _reservation: self,
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_lasts_until_the_last_slice_is_dropped() {
        let total: &RequestBytes = Box::leak(Box::default());
        let value = total.reserve(20, 10).unwrap().attach(vec![0; 20].into()).slice(5..);
        assert_eq!(total.reserve(1, 10).err(), Some(Error::RequestTooManyRequests));
        drop(value);
        assert!(total.reserve(1, 10).is_ok());
    }
}
