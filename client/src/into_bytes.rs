//! The conversion of owned and borrowed keys and values.

use std::{borrow::Cow, sync::Arc};

use bytes::{Bytes, BytesMut};

/// A key or value: a string or bytes. An owned one is moved, and a borrowed one is copied.
///
/// ```no_run
/// # async fn read(client: dipper_client::Client, owned: String, borrowed: &str) -> Result<(), dipper_client::Error> {
/// client.get("literal").await?;
/// client.get(borrowed).await?;
/// client.get(&owned).await?;
/// client.get(owned).await?;
/// # Ok(())
/// # }
/// ```
///
/// Implement it to pass your own types.
pub trait IntoBytes {
    /// Performs the conversion.
    fn into_shared(self) -> Bytes;
}

macro_rules! impl_owned {
    ($($owner:ty),*) => {
        $(impl IntoBytes for $owner {
            fn into_shared(self) -> Bytes {
                self.into()
            }
        })*
    };
}

impl_owned!(String, Vec<u8>, Box<[u8]>, Bytes, BytesMut);

// An implementation for every `&impl AsRef<[u8]>` would exclude `Box<str>`, `Arc<str>` and `Cow<str>`.
macro_rules! impl_borrowed {
    ($($referent:ty),*) => {
        $(impl IntoBytes for &$referent {
            fn into_shared(self) -> Bytes {
                Bytes::copy_from_slice(self[..].as_ref())
            }
        })*
    };
}

impl_borrowed!(str, &str, String, Box<str>, Arc<str>, Cow<'_, str>);
impl_borrowed!([u8], &[u8], Vec<u8>, Bytes);

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_shared(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

/// The right-hand side of a [`Comparison`](crate::Comparison) with a field of type `V`: an integer, or for a value any
/// [`IntoBytes`].
pub trait Operand<V> {
    /// Performs the conversion.
    fn into_operand(self) -> V;
}

impl<T: Into<i64>> Operand<i64> for T {
    fn into_operand(self) -> i64 {
        self.into()
    }
}

impl<T: IntoBytes> Operand<Bytes> for T {
    fn into_operand(self) -> Bytes {
        self.into_shared()
    }
}
