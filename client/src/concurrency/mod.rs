//! Distributed locks and elections, compatible with etcd's `clientv3/concurrency` package.
//!
//! `queue` implements the protocol. `lock` and `election` wrap it in guards, which share the code in `holder`.

pub(crate) mod election;
mod holder;
pub(crate) mod lock;
pub(crate) mod queue;
