//! Shorthands for the fields of etcd's messages. They are traits because the messages belong to another crate.

use std::str::{self, Utf8Error};

use proto::{
    etcdserverpb::{
        CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseRevokeResponse, PutResponse, RangeResponse,
        StatusResponse, TxnResponse,
    },
    mvccpb::KeyValue,
};

/// The key and value of a [`KeyValue`] as text.
pub trait KeyValueExt {
    /// Returns the key, if it is UTF-8.
    fn key_str(&self) -> Result<&str, Utf8Error>;

    /// Returns the value, if it is UTF-8.
    fn value_str(&self) -> Result<&str, Utf8Error>;
}

impl KeyValueExt for KeyValue {
    fn key_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.key)
    }

    fn value_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }
}

/// The revision in a response's header.
pub trait ResponseExt {
    /// Returns the store's revision after the request, or 0 if the response has no header.
    fn revision(&self) -> i64;
}

macro_rules! impl_response_ext {
    ($($response:ty),*) => {
        $(impl ResponseExt for $response {
            fn revision(&self) -> i64 {
                self.header.map_or(0, |header| header.revision)
            }
        })*
    };
}

impl_response_ext!(
    CompactionResponse,
    DeleteRangeResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    PutResponse,
    RangeResponse,
    StatusResponse,
    TxnResponse
);
