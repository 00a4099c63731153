//! Distributed locks and elections, compatible with etcd's `clientv3/concurrency` package.
//!
//! The `queue` module implements the protocol. The `lock` and `election` modules wrap it in guard types, whose shared
//! code is in `holder`.

pub(crate) mod election;
mod holder;
pub(crate) mod lock;
pub(crate) mod observer;
pub(crate) mod queue;
