//! Bounds the memory of large requests, from their first frame until the last reference to their bytes is dropped.
//!
//! A request that does not fit is rejected, not delayed. Its unread frames would fill the connection's flow-control
//! window, and the admitted requests on that connection could then never finish.
//!
//! A request is charged for the bytes that have arrived, not for the size that it announces. Its client is not
//! authenticated yet, and an announcement costs nothing.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use proto::Error;

use crate::limits::UPLOAD_PROGRESS_BYTES_MIN;

/// The total size of a member's large requests in progress.
#[derive(Default)]
pub(crate) struct RequestBytes {
    bytes: AtomicUsize,
    rejections: AtomicU64,
}

pub(crate) static IN_PROGRESS: RequestBytes = RequestBytes {
    bytes: AtomicUsize::new(0),
    rejections: AtomicU64::new(0),
};

impl RequestBytes {
    /// Returns an empty reservation, which can grow while the other requests total less than `total_max`. One request
    /// may thus exceed the limit, so that any size that `--max-request-bytes` allows can succeed.
    pub(crate) fn reservation(&'static self, total_max: usize) -> Reservation {
        Reservation {
            total: self,
            total_max,
            bytes: 0,
            checked: (0, self.rejections.load(Ordering::Relaxed)),
        }
    }
}

/// The memory of one request, released on drop.
pub(crate) struct Reservation {
    total: &'static RequestBytes,
    total_max: usize,
    bytes: usize,
    /// `bytes` and the member's rejection count at the last progress check.
    checked: (usize, u64),
}

impl Reservation {
    /// Charges another `bytes` that have arrived.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        let others = self.total.bytes.fetch_add(bytes, Ordering::Relaxed) - self.bytes;
        self.bytes += bytes;
        if others >= self.total_max {
            self.total.rejections.fetch_add(1, Ordering::Relaxed);
            return Err(Error::RequestTooManyRequests);
        }
        Ok(())
    }

    /// Fails if, since the last check, this request has stalled and another one was rejected. A slow client can take as
    /// long as it needs while its memory is not in demand.
    pub(crate) fn check_progress(&mut self) -> Result<(), Error> {
        let rejections = self.total.rejections.load(Ordering::Relaxed);
        let (bytes_before, rejections_before) = std::mem::replace(&mut self.checked, (self.bytes, rejections));
        if self.bytes - bytes_before < UPLOAD_PROGRESS_BYTES_MIN && rejections > rejections_before {
            return Err(Error::RequestTooManyRequests);
        }
        Ok(())
    }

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
        self.total.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_lasts_until_the_last_slice_is_dropped() {
        let total: &RequestBytes = Box::leak(Box::default());
        let mut reservation = total.reservation(10);
        reservation.grow(20).unwrap();
        let value = reservation.attach(vec![0; 20].into()).slice(5..);
        assert_eq!(total.reservation(10).grow(1), Err(Error::RequestTooManyRequests));
        drop(value);
        assert_eq!(total.reservation(10).grow(1), Ok(()));
    }

    #[test]
    fn upload_fails_only_if_it_stalls_while_other_requests_are_rejected() {
        let total: &RequestBytes = Box::leak(Box::default());
        let mut upload = total.reservation(10);
        for (bytes, has_rival, survives) in [
            (UPLOAD_PROGRESS_BYTES_MIN, true, true),
            (1, false, true),
            (1, true, false),
        ] {
            upload.grow(bytes).unwrap();
            if has_rival {
                total.reservation(10).grow(1).unwrap_err();
            }
            assert_eq!(upload.check_progress().is_ok(), survives);
        }
    }
}
