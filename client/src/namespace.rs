//! Key namespaces: a client that adds a prefix to the keys of its requests and strips it from the responses.
//!
//! Request builders hold keys without the prefix, which is added only when a request is sent. A request taken from
//! `into_request` can therefore go into a transaction without being prefixed twice, and pagination needs no special
//! handling.
//!
//! ```text
//! in the namespace "app/"        sent to the server
//! key "k"                        "app/k"
//! range ["a", "c")               ["app/a", "app/c")
//! range ["a", "\0")              ["app/a", "app0")       unbounded means up to the end of the namespace
//! range ["\0", "\0")             ["app/\0", "app0")      all keys
//! key ""                         nothing                 rejected, as it is without a namespace
//! ```

use std::sync::Arc;

use bytes::{Buf, Bytes};
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, request_op::Request, response_op::Response,
    },
    history::{Change, KeyHistoryRequest, RangeHistoryRequest},
    mvccpb::{Event, KeyValue},
};
use tonic::Code;

use crate::{
    Error, ServerError,
    keys::{first_key, prefix_end},
};

/// A non-empty key prefix.
#[derive(Clone, Debug)]
pub(crate) struct Namespace(Arc<[u8]>);

impl Namespace {
    /// Returns the namespace of `prefix` within `outer`, or `None` if the whole prefix is empty.
    pub fn nested(outer: Option<&Self>, prefix: &[u8]) -> Option<Self> {
        let outer = outer.map_or(&[][..], |outer| &outer.0);
        let prefix = [outer, prefix].concat();
        (!prefix.is_empty()).then(|| Self(prefix.into()))
    }

    /// Adds the prefix to `key`. The empty key is rejected here, because the server could not detect it after
    /// prefixing.
    fn add_to_key(&self, key: &mut Bytes) -> Result<(), Error> {
        if key.is_empty() {
            return Err(Error::from_text(Code::InvalidArgument, ServerError::EmptyKey.text()));
        }
        *key = [&self.0[..], key].concat().into();
        Ok(())
    }

    fn add_to_range(&self, key: &mut Bytes, end: &mut Bytes) -> Result<(), Error> {
        self.add_to_key(key)?;
        match end[..] {
            [] => Ok(()),
            // Limit an unbounded range to the end of the namespace. If every byte of the prefix is 0xff, the range
            // stays unbounded. That is correct, because every larger key starts with such a prefix.
            [0] => {
                *end = prefix_end(&self.0);
                Ok(())
            }
            _ => self.add_to_key(end),
        }
    }

    /// Strips the prefix from `key`. Returns false and leaves the key unchanged if it is outside the namespace.
    fn strip_from_key(&self, key: &mut Bytes) -> bool {
        let is_inside = key.len() > self.0.len() && key.starts_with(&self.0);
        if is_inside {
            key.advance(self.0.len());
        }
        is_inside
    }
}

/// A request that contains keys.
pub(crate) trait AddPrefix {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error>;
}

impl AddPrefix for PutRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        namespace.add_to_key(&mut self.key)
    }
}

impl AddPrefix for RangeRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        namespace.add_to_range(&mut self.key, &mut self.range_end)
    }
}

impl AddPrefix for DeleteRangeRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        namespace.add_to_range(&mut self.key, &mut self.range_end)
    }
}

impl AddPrefix for TxnRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        for compare in &mut self.compare {
            namespace.add_to_range(&mut compare.key, &mut compare.range_end)?;
        }
        for op in self.success.iter_mut().chain(&mut self.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => range.add_prefix(namespace)?,
                Some(Request::RequestPut(put)) => put.add_prefix(namespace)?,
                Some(Request::RequestDeleteRange(delete)) => delete.add_prefix(namespace)?,
                Some(Request::RequestTxn(nested)) => nested.add_prefix(namespace)?,
                None => {}
            }
        }
        Ok(())
    }
}

impl AddPrefix for WatchCreateRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        // Servers accept the empty key in a watch, and treat it as the smallest key.
        self.key = first_key(std::mem::take(&mut self.key));
        namespace.add_to_range(&mut self.key, &mut self.range_end)
    }
}

impl AddPrefix for KeyHistoryRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        namespace.add_to_key(&mut self.key)
    }
}

impl AddPrefix for RangeHistoryRequest {
    fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
        // The server accepts the empty key as the start of a range.
        if !self.range_end.is_empty() {
            self.key = first_key(std::mem::take(&mut self.key));
        }
        namespace.add_to_range(&mut self.key, &mut self.range_end)
    }
}

/// A response, or a part of one, that contains keys.
pub(crate) trait StripPrefix {
    fn strip_prefix(&mut self, namespace: &Namespace);
}

impl<T: StripPrefix> StripPrefix for Option<T> {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        if let Some(item) = self {
            item.strip_prefix(namespace);
        }
    }
}

impl<T: StripPrefix> StripPrefix for Vec<T> {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        for item in self {
            item.strip_prefix(namespace);
        }
    }
}

impl StripPrefix for KeyValue {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        namespace.strip_from_key(&mut self.key);
    }
}

impl StripPrefix for PutResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.prev_kv.strip_prefix(namespace);
    }
}

impl StripPrefix for RangeResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.kvs.strip_prefix(namespace);
    }
}

impl StripPrefix for DeleteRangeResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.prev_kvs.strip_prefix(namespace);
    }
}

impl StripPrefix for TxnResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        for op in &mut self.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => range.strip_prefix(namespace),
                Some(Response::ResponsePut(put)) => put.strip_prefix(namespace),
                Some(Response::ResponseDeleteRange(delete)) => delete.strip_prefix(namespace),
                Some(Response::ResponseTxn(nested)) => nested.strip_prefix(namespace),
                None => {}
            }
        }
    }
}

impl StripPrefix for Event {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.kv.strip_prefix(namespace);
        self.prev_kv.strip_prefix(namespace);
    }
}

impl StripPrefix for Change {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        self.event.strip_prefix(namespace);
    }
}

impl StripPrefix for LeaseTimeToLiveResponse {
    fn strip_prefix(&mut self, namespace: &Namespace) {
        // Drop the keys that belong to other namespaces, because a lease can have keys in several.
        self.keys.retain_mut(|key| namespace.strip_from_key(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixed_range_stays_inside_namespace() {
        let cases: [[&'static [u8]; 5]; 7] = [
            // Columns: prefix, key, range end, expected key, expected range end.
            [b"app/", b"k", b"", b"app/k", b""],
            [b"app/", b"a", b"c", b"app/a", b"app/c"],
            [b"app/", b"a", b"\0", b"app/a", b"app0"],
            [b"app/", b"\0", b"\0", b"app/\0", b"app0"],
            [b"app/", b"\0", b"\0\0", b"app/\0", b"app/\0\0"],
            [b"a\xff", b"k", b"\0", b"a\xffk", b"b"],
            [b"\xff\xff", b"k", b"\0", b"\xff\xffk", b"\0"],
        ];
        for [prefix, key, end, expected_key, expected_end] in cases {
            let (mut key, mut end) = (Bytes::from(key), Bytes::from(end));
            Namespace(prefix.into()).add_to_range(&mut key, &mut end).unwrap();
            assert_eq!((&key[..], &end[..]), (expected_key, expected_end));
        }
    }
}
