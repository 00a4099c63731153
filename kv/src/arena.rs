//! Packs many small rows into one allocation, which is freed when the last of those rows is dropped. Copying a small
//! row is cheaper than allocating and reference-counting it separately.

use bytes::{Bytes, BytesMut};

/// Copies small rows into one allocation.
#[derive(Debug, Default)]
pub(crate) struct Arena {
    free: BytesMut,
    /// Size of the next allocation. A larger row gets an allocation that is exactly as large as the row.
    bytes: usize,
}

impl Arena {
    /// Size of the second allocation. The first allocation holds only one row, because most scans read only one row.
    const SECOND_BYTES: usize = 4 << 10;
    const BYTES_MAX: usize = 64 << 10;

    /// Returns the buffer to write the next row into. The caller must write exactly `bytes` bytes and then call
    /// [`Arena::take`].
    pub(crate) fn reserve(&mut self, bytes: usize) -> &mut BytesMut {
        if self.free.capacity() < bytes {
            self.free = BytesMut::with_capacity(bytes.max(self.bytes));
            self.bytes = (2 * self.bytes).clamp(Self::SECOND_BYTES, Self::BYTES_MAX);
        }
        &mut self.free
    }

    /// Returns the bytes written since the previous call.
    pub(crate) fn take(&mut self) -> Bytes {
        self.free.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_rows_share_an_allocation() {
        let mut arena = Arena::default();
        let mut row = |bytes: usize| {
            arena.reserve(bytes).resize(bytes, bytes as u8);
            arena.take()
        };
        let (first, second, third) = (row(10), row(20), row(30));
        assert_ne!(first.as_ptr().wrapping_add(10), second.as_ptr());
        assert_eq!(second.as_ptr().wrapping_add(20), third.as_ptr());
        let large = row(1 << 20);
        assert_eq!((large.len(), &third[..]), (1 << 20, &[30; 30][..]));
    }
}
