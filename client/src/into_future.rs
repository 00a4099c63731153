//! `IntoFuture` for the request builders, so that `client.put("k", "v").await` sends the request.
//!
//! The future is boxed because `IntoFuture` needs a nameable type. Calling `send` directly avoids that allocation.

use std::{
    future::{Future, IntoFuture},
    pin::Pin,
};

use proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse};

use crate::{
    Cache, CacheBuilder, Delete, Error, Get, Lock, LockGuard, Put, Register, Registration, Txn, Watch, Watcher,
};

macro_rules! impl_into_future {
    ($($builder:ident::$send:ident => $reply:ty;)*) => {
        $(impl<'a> IntoFuture for $builder<'a> {
            type Output = Result<$reply, Error>;
            type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.$send())
            }
        })*
    };
}

impl_into_future! {
    Put::send => PutResponse;
    Get::send => RangeResponse;
    Delete::send => DeleteRangeResponse;
    Txn::send => TxnResponse;
    Watch::open => Watcher;
    Lock::acquire => LockGuard;
    CacheBuilder::load => Cache;
    Register::start => Registration;
}
