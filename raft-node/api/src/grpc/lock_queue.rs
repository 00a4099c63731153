//! Those who wait for a lock or stand in an election: keys below a name, and whoever made their first has it.
//!
//! ```text
//!   name/694d...   lease A   created at 5     has it
//!   name/694d...   lease B   created at 7     waits until the first is gone
//!   name/694d...   lease C   created at 9     waits until the second is gone
//! ```
//! Each waits for the one before them only, so a key that goes wakes one. The revision at which a key was made fences: it rises from
//! holder to holder. Clients of etcd do the same by themselves, and both go together.

use super::{call::Call, caller::Caller, kv, lease::grant, member::Member, request::Head};
use crate::watchers::{Registration, Stream};
use bytes::Bytes;
use proto::{
    Error, KeyRange,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
        ResponseHeader, TxnRequest, TxnResponse,
        compare::{CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The lease of a client who brings none, in seconds, as with etcd. It is kept alive while they wait.
const LEASE_TTL: i64 = 60;
const RENEW_EVERY: Duration = Duration::from_secs(LEASE_TTL as u64 / 3);

/// One client's call, which may take as long as it takes.
pub(super) struct LockQueue<M: Member> {
    pub member: Arc<M>,
    caller: Caller,
    /// Without a deadline of the client's it has none.
    until: Option<Instant>,
    /// Of a client who has brought none.
    own_lease: i64,
    renew_at: Instant,
}

/// A key in the queue.
pub(super) struct Entry {
    pub key: Bytes,
    /// The revision at which it was made.
    pub made_at: i64,
    pub lease: i64,
    /// What it held before, if it was there.
    pub held: Option<Bytes>,
    pub header: Option<ResponseHeader>,
}

impl<M: Member> LockQueue<M> {
    pub fn new(head: &Head<M>, call: &Call<'_, M>) -> Self {
        Self {
            member: Arc::clone(&head.context.member),
            caller: call.caller.clone(),
            until: head
                .metadata
                .contains_key("grpc-timeout")
                .then_some(call.caller.deadline),
            own_lease: 0,
            renew_at: Instant::now() + RENEW_EVERY,
        }
    }

    /// The terms of one request on the way.
    pub fn now(&self) -> Caller {
        let soon = Instant::now() + self.member.limits().request_timeout;
        Caller {
            deadline: self.until.map_or(soon, |until| until.min(soon)),
            ..self.caller.clone()
        }
    }

    /// Makes a key for a lease, or finds the one that it has.
    pub async fn enter(&mut self, name: &Bytes, value: Bytes, lease: i64) -> Result<Entry, Error> {
        let lease = match lease {
            0 => {
                let request = LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
                self.own_lease = grant(&*self.member, request, &self.now()).await?.id;
                self.own_lease
            }
            lease => lease,
        };
        // It is made to the end: whoever has gone by then, or whose deadline has passed, would leave it to all behind them.
        let queue = self.of_its_own();
        let key = Bytes::from([&below(name)[..], hex(lease).as_bytes()].concat());
        let made = tokio::spawn(async move {
            let entry = queue.make(key, value, lease).await?;
            let unheard = entry.held.is_none().then(|| queue.leaving(&entry));
            Ok((entry, unheard))
        });
        let (entry, unheard) = tokio::select! {
            made = made => made.map_err(|_| Error::Stopped)??,
            () = sleep_until(self.until.unwrap_or(self.renew_at)), if self.until.is_some() => {
                return Err(Error::DeadlineExceeded);
            }
        };
        if let Some(unheard) = unheard {
            unheard.keep();
        }
        Ok(entry)
    }

    async fn make(&self, key: Bytes, value: Bytes, lease: i64) -> Result<Entry, Error> {
        let put = PutRequest {
            key: key.clone(),
            value,
            lease,
            ..PutRequest::default()
        };
        let get = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let reply = self
            .if_made_at(&key, 0, Request::RequestPut(put), Some(Request::RequestRange(get)))
            .await?;
        let found = reply
            .responses
            .into_iter()
            .next()
            .and_then(|response| response.response);
        let held = match found {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        let revision = reply.header.map_or(0, |header| header.revision);
        Ok(Entry {
            key,
            made_at: held.as_ref().map_or(revision, |held| held.create_revision),
            lease,
            held: held.map(|held| held.value),
            header: reply.header,
        })
    }

    /// Does something if a key was made at a revision, and is there.
    pub async fn if_made_at(
        &self,
        key: &Bytes,
        revision: i64,
        then: Request,
        otherwise: Option<Request>,
    ) -> Result<TxnResponse, Error> {
        let op = |request| RequestOp { request: Some(request) };
        let txn = TxnRequest {
            compare: vec![Compare {
                target: CompareTarget::Create as i32,
                key: key.clone(),
                target_union: Some(TargetUnion::CreateRevision(revision)),
                ..Compare::default()
            }],
            success: vec![op(then)],
            failure: otherwise.map(op).into_iter().collect(),
        };
        kv::txn(&*self.member, txn, &self.now()).await
    }

    /// Waits until all keys below a name that were made before an entry are gone. It returns the header of the answer
    /// that says so, or `expired` if the entry has gone meanwhile.
    pub async fn wait_for_turn(
        &mut self,
        name: &Bytes,
        entry: &Entry,
        expired: Error,
    ) -> Result<Option<ResponseHeader>, Error> {
        let mut waited = false;
        loop {
            let before = RangeRequest {
                max_create_revision: entry.made_at - 1,
                sort_order: SortOrder::Descend as i32,
                ..by_creation(name)
            };
            let before = kv::range(&*self.member, before, &self.now()).await?;
            let Some(before) = before.kvs.into_iter().next() else {
                break;
            };
            waited = true;
            let watched = Watched::new(&self.member, KeyRange::Key(before.key.clone()))?;
            // This member's own state will do: nothing is decided by it.
            while is_there(&self.get(&before.key, true).await?, before.create_revision) {
                self.wait(&watched).await?;
            }
        }
        if !waited {
            return Ok(entry.header);
        }
        let own = self.get(&entry.key, false).await?;
        if is_there(&own, entry.made_at) {
            Ok(own.header)
        } else {
            Err(expired)
        }
    }

    async fn get(&self, key: &Bytes, serializable: bool) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key: key.clone(),
            serializable,
            ..RangeRequest::default()
        };
        kv::range(&*self.member, request, &self.now()).await
    }

    /// Who has it.
    pub async fn holder(&self, name: &Bytes) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Error> {
        let reply = kv::range(&*self.member, by_creation(name), &self.now()).await?;
        Ok(reply.kvs.into_iter().next().map(|first| (reply.header, first)))
    }

    /// Waits for a change of what is watched; a lease of this call lives on meanwhile.
    pub async fn wait(&mut self, watched: &Watched<M>) -> Result<(), Error> {
        let mut stopping = self.member.stopping();
        loop {
            tokio::select! {
                () = watched.changed() => return Ok(()),
                () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => return Err(Error::Stopped),
                () = sleep_until(self.renew_at), if self.own_lease != 0 => {}
                () = sleep_until(self.until.unwrap_or(self.renew_at)), if self.until.is_some() => {
                    return Err(Error::DeadlineExceeded);
                }
            }
            // If it cannot be renewed now, there is time for another attempt.
            drop(self.member.lease_renew(vec![self.own_lease], self.now().deadline).await);
            self.renew_at = Instant::now() + RENEW_EVERY;
        }
    }

    /// Deletes a key that was made at a revision, if it is there.
    pub async fn leave(&self, key: &Bytes, made_at: i64) -> Result<TxnResponse, Error> {
        let delete = DeleteRangeRequest {
            key: key.clone(),
            ..DeleteRangeRequest::default()
        };
        self.if_made_at(key, made_at, Request::RequestDeleteRange(delete), None)
            .await
    }

    /// Takes an entry back when this is dropped, unless [`Leaving::keep`] was called: its client has gone, or was told of an error.
    pub fn leaving(&self, entry: &Entry) -> Leaving<M> {
        Leaving(Some((self.of_its_own(), entry.key.clone(), entry.made_at)))
    }

    /// For what is done in the name of the client, even after their call has ended.
    fn of_its_own(&self) -> Self {
        Self {
            member: Arc::clone(&self.member),
            caller: self.caller.clone(),
            until: None,
            own_lease: 0,
            renew_at: self.renew_at,
        }
    }
}

/// See [`LockQueue::leaving`].
pub(super) struct Leaving<M: Member>(Option<(LockQueue<M>, Bytes, i64)>);

impl<M: Member> Leaving<M> {
    /// The client has heard that it is theirs.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl<M: Member> Drop for Leaving<M> {
    fn drop(&mut self) {
        if let Some((queue, key, made_at)) = self.0.take() {
            // If it fails, the key goes with its lease.
            tokio::spawn(async move { drop(queue.leave(&key, made_at).await) });
        }
    }
}

/// Keys that somebody waits for.
pub(super) struct Watched<M: Member> {
    member: Arc<M>,
    stream: Arc<Stream>,
    registration: Arc<Registration>,
}

impl<M: Member> Watched<M> {
    /// From here on no change is missed.
    pub fn new(member: &Arc<M>, range: KeyRange) -> Result<Self, Error> {
        let stream = Arc::new(Stream::on_this_runtime(None));
        let (registration, _) = member.watchers().register(&stream, 0, range)?;
        Ok(Self {
            member: Arc::clone(member),
            stream,
            registration,
        })
    }

    async fn changed(&self) {
        self.stream.woken().await;
        // The next one is told of again.
        self.stream.take_marked();
        self.registration.take_mark();
    }
}

impl<M: Member> Drop for Watched<M> {
    fn drop(&mut self) {
        self.member.watchers().unregister(&self.registration);
    }
}

fn is_there(found: &RangeResponse, made_at: i64) -> bool {
    found.kvs.iter().any(|found| found.create_revision == made_at)
}

/// What the keys of a name begin with.
fn below(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// All keys below a name.
pub(super) fn all_below(name: &Bytes) -> KeyRange {
    let RangeRequest { key, range_end, .. } = by_creation(name);
    KeyRange::new(key, range_end)
}

/// The key below a name that was made first.
fn by_creation(name: &Bytes) -> RangeRequest {
    RangeRequest {
        key: below(name),
        // What follows on the slash.
        range_end: [&name[..], b"0"].concat().into(),
        limit: 1,
        sort_target: SortTarget::Create as i32,
        sort_order: SortOrder::Ascend as i32,
        ..RangeRequest::default()
    }
}

/// As Go prints it: a minus sign before the digits.
fn hex(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_those_of_etcds_clients() {
        assert_eq!((hex(0x694d), hex(-7)), ("694d".to_owned(), "-7".to_owned()));
        let range = all_below(&"a".into());
        assert!(range.contains(b"a/1") && !range.contains(b"a") && !range.contains(b"a0") && !range.contains(b"ab/1"));
    }
}
