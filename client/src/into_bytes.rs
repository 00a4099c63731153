//! The conversion of owned and borrowed keys and values.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;

/// A key or value: anything that converts into [`Bytes`], or a reference to a string or to bytes, which is copied.
///
/// ```no_run
/// # async fn read(client: dipper_client::Client, owned: String, borrowed: &str) -> Result<(), dipper_client::Error> {
/// client.get("literal").await?;
/// client.get(&owned).await?;
/// client.get(owned).await?;
/// // `Bytes` accepts a `&str` or `&[u8]` only if it is `'static`. Pass any other by reference.
/// client.get(&borrowed).await?;
/// # Ok(())
/// # }
/// ```
///
/// The compiler infers `Kind`, which only keeps the two groups of implementations from overlapping.
pub trait IntoBytes<Kind> {
    /// Performs the conversion.
    fn into_shared(self) -> Bytes;
}

#[derive(Debug)]
pub enum Owned {}

#[derive(Debug)]
pub enum Borrowed {}

impl<T: Into<Bytes>> IntoBytes<Owned> for T {
    fn into_shared(self) -> Bytes {
        self.into()
    }
}

impl<const N: usize> IntoBytes<Borrowed> for &[u8; N] {
    fn into_shared(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

// An implementation for every `&impl AsRef<[u8]>` would be ambiguous for references that also convert into `Bytes`.
macro_rules! impl_borrowed {
    ($($referent:ty),*) => {
        $(impl IntoBytes<Borrowed> for &$referent {
            fn into_shared(self) -> Bytes {
                Bytes::copy_from_slice(self[..].as_ref())
            }
        })*
    };
}

impl_borrowed!(&str, String, Box<str>, Arc<str>, Cow<'_, str>, &[u8], Vec<u8>, Bytes);

/// The right-hand side of a [`Comparison`](crate::Comparison) with a field of type `V`: anything that converts into
/// `V`, or for a value any [`IntoBytes`]. The compiler infers `Kind`.
pub trait Operand<V, Kind> {
    /// Performs the conversion.
    fn into_operand(self) -> V;
}

impl<V, T: Into<V>> Operand<V, Owned> for T {
    fn into_operand(self) -> V {
        self.into()
    }
}

impl<T: IntoBytes<Borrowed>> Operand<Bytes, Borrowed> for T {
    fn into_operand(self) -> Bytes {
        self.into_shared()
    }
}
