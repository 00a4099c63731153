//! Constructors for gRPC requests. A field that is not named keeps its default.
//!
//! The `*Ext` traits set further fields: `request::get("k").revision(3).serializable()`.

use std::time::Duration;

use bytes::Bytes;
use proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthUserAddRequest, AuthUserChangePasswordRequest, CompactionRequest,
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
        alarm_request::AlarmAction, request_op, watch_request::RequestUnion,
    },
};
use tonic::Request;

pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..PutRequest::default()
    }
}

pub fn get(key: impl AsRef<[u8]>) -> RangeRequest {
    range(key, "")
}

pub fn get_all() -> RangeRequest {
    range("\0", "\0")
}

pub fn range(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> RangeRequest {
    RangeRequest {
        key: bytes(key),
        range_end: bytes(end),
        ..RangeRequest::default()
    }
}

pub fn delete(key: impl AsRef<[u8]>) -> DeleteRangeRequest {
    delete_range(key, "")
}

pub fn delete_range(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(end),
        prev_kv: false,
    }
}

/// Returns a transaction without conditions.
pub fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

/// Returns `put` inside `depth` levels of transactions.
pub fn nested_txn(depth: usize, put: PutRequest) -> TxnRequest {
    (1..depth).fold(txn(vec![put.into_op()]), |inner, _| txn(vec![inner.into_op()]))
}

pub fn compact(revision: i64) -> CompactionRequest {
    CompactionRequest {
        revision,
        physical: false,
    }
}

pub fn watch(key: impl AsRef<[u8]>) -> WatchCreateRequest {
    watch_range(key, "")
}

pub fn watch_all() -> WatchCreateRequest {
    watch_range("\0", "\0")
}

pub fn watch_range(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> WatchCreateRequest {
    WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(end),
        ..WatchCreateRequest::default()
    }
}

/// Returns the stream message that creates `watch`.
pub fn create_watch(watch: WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch)),
    }
}

pub fn alarm(action: AlarmAction, member_id: u64, alarm: AlarmType) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id,
        alarm: alarm.into(),
    }
}

pub fn user_add(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        ..AuthUserAddRequest::default()
    }
}

pub fn change_password(name: &str, password: &str) -> AuthUserChangePasswordRequest {
    AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        ..AuthUserChangePasswordRequest::default()
    }
}

/// Returns the permission to read and write a range.
pub fn read_write(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Permission {
    Permission {
        perm_type: Type::Readwrite.into(),
        key: bytes(key),
        range_end: bytes(end),
    }
}

/// Returns `message` with a gRPC deadline.
pub fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Returns `message` with one metadata entry.
pub fn with_metadata<T>(message: T, name: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
}

fn bytes(data: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(data.as_ref())
}

/// Defines a trait with a setter for each listed field. A flag's setter takes no argument.
macro_rules! setters {
    ($name:ident for $request:ty, numbers: [$($number:ident),*], flags: [$($flag:ident),*]) => {
        pub trait $name {
            $(#[must_use] fn $number(self, $number: i64) -> Self;)*
            $(#[must_use] fn $flag(self) -> Self;)*
        }

        impl $name for $request {
            $(fn $number(self, $number: i64) -> Self {
                Self { $number, ..self }
            })*
            $(fn $flag(self) -> Self {
                Self { $flag: true, ..self }
            })*
        }
    };
}

setters!(PutExt for PutRequest, numbers: [lease], flags: [ignore_value, ignore_lease]);
setters!(RangeExt for RangeRequest, numbers: [revision, limit], flags: [serializable, keys_only, count_only]);
setters!(DeleteExt for DeleteRangeRequest, numbers: [], flags: [prev_kv]);
setters!(CompactExt for CompactionRequest, numbers: [], flags: [physical]);
setters!(
    WatchExt for WatchCreateRequest,
    numbers: [start_revision, watch_id],
    flags: [prev_kv, progress_notify, fragment]
);

/// A request that can be an operation of a transaction.
pub trait IntoOp {
    fn into_op(self) -> RequestOp;
}

impl IntoOp for PutRequest {
    fn into_op(self) -> RequestOp {
        op(request_op::Request::RequestPut(self))
    }
}

impl IntoOp for RangeRequest {
    fn into_op(self) -> RequestOp {
        op(request_op::Request::RequestRange(self))
    }
}

impl IntoOp for DeleteRangeRequest {
    fn into_op(self) -> RequestOp {
        op(request_op::Request::RequestDeleteRange(self))
    }
}

impl IntoOp for TxnRequest {
    fn into_op(self) -> RequestOp {
        op(request_op::Request::RequestTxn(self))
    }
}

pub fn op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
