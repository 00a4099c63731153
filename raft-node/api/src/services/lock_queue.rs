//! The queue behind locks and elections: one key per lease under `name/`. The oldest key holds the lock.
//!
//! ```text
//!   name/694d...   lease A   created at 5     holds the lock
//!   name/694d...   lease B   created at 7     waits until the first key is deleted
//!   name/694d...   lease C   created at 9     waits until the second key is deleted
//! ```
//! Each waiter watches only its predecessor, so a deletion wakes one waiter. A key's create revision is a fencing
//! token: it increases from holder to holder. etcd's client libraries use the same keys, so the two interoperate.
//!
//! # Cleanup
//!
//! A call that is cancelled or fails deletes its key, so that the key does not block the queue. However, all calls with
//! the same lease share that key, the calls may run on different members, and a cleanup may be delayed indefinitely. A
//! cleanup must never delete a key that any call has reported as holding the lock. The deleting transaction therefore
//! checks two rules:
//!
//! 1. Every call *claims* the key by writing it, even if the key exists. The call deletes the key only if the key has
//!    not been written since that claim. This protects later calls.
//! 2. A call that did not create the key deletes it only while the queue has an older key. In that case the call's key
//!    has never held the lock. This protects earlier calls.
//!
//! If either rule forbids the deletion, the key stays until it is unlocked or its lease expires or is revoked.

use super::{kv, lease::grant};
use crate::{
    connections::{Charge, Slot, Use},
    limits::SMALL_REQUEST_BYTES_MAX,
    member::Member,
    rpc::{
        admission::{Account, Kind, Priority, attach},
        call::Call,
        caller::Caller,
        request::Head,
    },
};
use ::kv::Principal;
use bytes::Bytes;
use dipper_watch::{Registration, Stream, watch_bytes};
use proto::{
    Code, Error, KeyRange,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
        ResponseHeader, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// TTL in seconds of the lease that the server grants when a request specifies no lease, as in etcd. The server renews
/// this lease while the call waits.
const LEASE_TTL: i64 = 60;
const RENEW_EVERY: Duration = Duration::from_secs(LEASE_TTL as u64 / 3);
const WITHDRAW_RETRY_EVERY: Duration = Duration::from_secs(1);
/// Copies of a name that a call causes. Its transaction has 3, and is encoded for the log and decoded again.
const NAME_COPIES: usize = 9;

/// The state of one Lock or Election call, which may wait indefinitely.
pub(crate) struct LockQueue<M: Member> {
    pub member: Arc<M>,
    connection: Arc<Slot>,
    pub account: Account,
    caller: Caller,
    /// The client's deadline, or `None` if the client set no deadline.
    until: Option<Instant>,
    /// ID of the lease that the server granted for this call, or 0 if the client supplied a lease.
    own_lease: i64,
    renew_at: Instant,
}

/// A call's key in the lock queue, and the revision at which the call claimed that key.
#[derive(Clone)]
pub(crate) struct Entry {
    name: Bytes,
    pub key: Bytes,
    /// The key's create revision.
    pub create_revision: i64,
    /// The revision of this call's write. It equals `create_revision` if this call created the key.
    claimed_at: i64,
    pub lease: i64,
}

/// The result of one attempt to claim a key.
enum Claim<M: Member> {
    Claimed(Entry, Cleanup<M>),
    /// The key was not in the expected state. Contains the current key-value pair, or `None` if the key does not exist.
    Conflict(Option<KeyValue>),
}

impl<M: Member> LockQueue<M> {
    pub fn new(head: &Head<M>, call: &Call<'_, M>) -> Self {
        Self {
            member: Arc::clone(&head.context.member),
            connection: Arc::clone(&head.context.connection),
            account: call.account(),
            caller: call.caller.clone(),
            until: head
                .metadata
                .contains_key("grpc-timeout")
                .then_some(call.caller.deadline),
            own_lease: 0,
            renew_at: Instant::now() + RENEW_EVERY,
        }
    }

    /// Returns the caller and deadline for one of the KV requests that this call makes.
    pub fn request_caller(&self) -> Caller {
        let soon = Instant::now() + self.member.limits().request_timeout;
        Caller {
            // A failed read would cost the call its place in the queue.
            fails_over: false,
            deadline: self.until.map_or(soon, |until| until.min(soon)),
            ..self.caller.clone()
        }
    }

    /// Adds the key for `lease` to the queue `name`, or claims the key if it already exists. If `value` is `None`, an
    /// existing key keeps its value.
    pub async fn enter(
        &mut self,
        name: &Bytes,
        value: Option<Bytes>,
        lease: i64,
    ) -> Result<(Entry, Cleanup<M>), Error> {
        let name = self.charged(name)?;
        let lease = match lease {
            0 => {
                let request = LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
                self.own_lease = grant(&*self.member, request, &self.request_caller()).await?.id;
                self.own_lease
            }
            lease => lease,
        };
        let mut expected = None;
        loop {
            // Run each attempt in its own task, so that the key is cleaned up even if the call is cancelled during the
            // attempt. The retry loop stays outside that task and stops on cancellation, so a cancelled call cannot
            // reclaim the key from the client's next call.
            let claim = self.detached().claim(name.clone(), value.clone(), lease, expected);
            let claim = tokio::select! {
                claim = tokio::spawn(claim) => claim.map_err(|_| Error::Stopped)??,
                () = sleep_until(self.until.unwrap_or(self.renew_at)), if self.until.is_some() => {
                    return Err(Error::DeadlineExceeded);
                }
            };
            match claim {
                Claim::Claimed(entry, cleanup) => return Ok((entry, cleanup)),
                Claim::Conflict(current) => expected = current,
            }
        }
    }

    /// Charges the copies of a long name, for as long as the call or its cleanup uses it.
    fn charged(&self, name: &Bytes) -> Result<Bytes, Error> {
        let bytes = NAME_COPIES * name.len();
        if bytes <= SMALL_REQUEST_BYTES_MAX {
            return Ok(name.clone());
        }
        let mut claim = self.account.claim(Kind::Requests);
        claim.grow_or_refuse(bytes, Priority::Normal)?;
        Ok(attach(Some(claim), name.clone()))
    }

    /// Writes the key for `lease`, provided that the stored key still matches `expected`. An `expected` of `None`
    /// requires that the key does not exist.
    async fn claim(
        self,
        name: Bytes,
        value: Option<Bytes>,
        lease: i64,
        expected: Option<KeyValue>,
    ) -> Result<Claim<M>, Error> {
        let key = Bytes::from([&key_prefix(&name)[..], hex(lease).as_bytes()].concat());
        let put = PutRequest {
            key: key.clone(),
            value: value.unwrap_or_else(|| expected.as_ref().map_or_default(|kv| kv.value.clone())),
            lease,
            ..PutRequest::default()
        };
        let get = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let txn = TxnRequest {
            compare: vec![modified_at(&key, expected.as_ref().map_or(0, |kv| kv.mod_revision))],
            success: only(Request::RequestPut(put)),
            failure: only(Request::RequestRange(get)),
        };
        let mut reply = kv::txn(&*self.member, txn, &self.request_caller()).await?;
        if !reply.succeeded {
            return Ok(Claim::Conflict(
                match reply.responses.pop().and_then(|op| op.response) {
                    Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
                    _ => None,
                },
            ));
        }
        let claimed_at = reply.header.map_or(0, |header| header.revision);
        let entry = Entry {
            name,
            key,
            create_revision: expected.map_or(claimed_at, |kv| kv.create_revision),
            claimed_at,
            lease,
        };
        Ok(Claim::Claimed(entry.clone(), Cleanup(Some(Box::new((self, entry))))))
    }

    /// Executes `then` if `key` has the given create revision.
    pub async fn if_created_at(&self, key: &Bytes, revision: i64, then: Request) -> Result<TxnResponse, Error> {
        kv::txn(
            &*self.member,
            when(created_at(key, revision), then),
            &self.request_caller(),
        )
        .await
    }

    /// Waits until all keys older than `entry` are deleted. Returns the header of a read in which `entry` was the
    /// oldest key. Returns the error `expired` if the entry's own key was deleted meanwhile.
    pub async fn wait_for_turn(&mut self, entry: &Entry, expired: Error) -> Result<Option<ResponseHeader>, Error> {
        loop {
            let before = RangeRequest {
                max_create_revision: entry.create_revision - 1,
                sort_order: SortOrder::Descend as i32,
                ..by_creation(&entry.name)
            };
            let before = self.range(before).await?;
            let Some(before) = before.kvs.into_iter().next() else {
                break;
            };
            let watched = Watched::new(self, KeyRange::Key(before.key.clone()))?;
            // A serializable read is enough: it only decides when to check the queue again.
            while exists(&self.get_local(&before.key).await?, before.create_revision) {
                self.wait(&watched).await?;
            }
        }
        // Check that this call's key still exists. It may have been deleted since it was claimed, even if the call
        // never waited. A local read is enough, because local state is at least as new as the linearizable read above.
        let own = self.get_local(&entry.key).await?;
        if exists(&own, entry.create_revision) {
            Ok(own.header)
        } else {
            Err(expired)
        }
    }

    async fn get_local(&self, key: &Bytes) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key: key.clone(),
            serializable: true,
            ..RangeRequest::default()
        };
        self.range(request).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let (reply, _) =
            kv::range_charged(&*self.member, request, &self.request_caller(), self.account.clone()).await?;
        Ok(reply)
    }

    /// Returns the key that holds the lock, if any.
    pub async fn holder(&self, name: &Bytes) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Error> {
        let reply = self.range(by_creation(name)).await?;
        Ok(reply.kvs.into_iter().next().map(|first| (reply.header, first)))
    }

    /// Waits until a watched key changes. Meanwhile renews the lease that the server granted for this call, if any.
    pub async fn wait(&mut self, watched: &Watched<M>) -> Result<(), Error> {
        loop {
            tokio::select! {
                () = watched.changed() => return Ok(()),
                () = self.member.lifecycle().closed() => return Err(Error::Stopped),
                () = sleep_until(self.renew_at), if self.own_lease != 0 => {}
                () = sleep_until(self.until.unwrap_or(self.renew_at)), if self.until.is_some() => {
                    return Err(Error::DeadlineExceeded);
                }
            }
            // Ignore a failed renewal: the lease's TTL leaves time for another attempt.
            drop(
                self.member
                    .lease_renew(vec![self.own_lease], self.request_caller().deadline)
                    .await,
            );
            self.renew_at = Instant::now() + RENEW_EVERY;
        }
    }

    /// Deletes `key` if its create revision is `create_revision`.
    pub async fn leave(&self, key: &Bytes, create_revision: i64) -> Result<TxnResponse, Error> {
        self.if_created_at(key, create_revision, delete(key)).await
    }

    /// Returns a copy without the client's deadline, for work that outlives the call.
    fn detached(&self) -> Self {
        Self {
            member: Arc::clone(&self.member),
            connection: Arc::clone(&self.connection),
            account: self.account.clone(),
            caller: self.caller.clone(),
            until: None,
            own_lease: 0,
            renew_at: self.renew_at,
        }
    }
}

/// A guard that, when dropped, deletes a call's key from the queue if the cleanup rules in the module documentation
/// allow it.
pub(crate) struct Cleanup<M: Member>(Option<Box<(LockQueue<M>, Entry)>>);

impl<M: Member> Cleanup<M> {
    /// Cancels the cleanup, so that the key stays in the queue. Must be called before the client is told that it holds
    /// the lock.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl<M: Member> Drop for Cleanup<M> {
    fn drop(&mut self) {
        if let Some((queue, entry)) = self.0.take().map(|armed| *armed) {
            tokio::spawn(withdraw(queue, entry));
        }
    }
}

/// Deletes an abandoned entry, and waits for as long as the cluster has no leader or is closed. After any other failure,
/// the key is deleted when its lease expires or is revoked.
async fn withdraw<M: Member>(mut queue: LockQueue<M>, entry: Entry) {
    loop {
        match kv::txn(&*queue.member, withdrawal(&entry), &queue.request_caller()).await {
            Err(error) if error.code() == Code::Unavailable => {}
            // The call may have failed because its login has ended. It was allowed to write this key.
            Err(_) if queue.caller.principal != Principal::MEMBER => {
                queue.caller.principal = Principal::MEMBER;
                continue;
            }
            _ => return,
        }
        tokio::select! {
            () = sleep(WITHDRAW_RETRY_EVERY) => {}
            () = queue.member.lifecycle().closed() => return,
        }
    }
}

/// Returns the transaction that deletes an abandoned entry under the two rules in the module documentation.
fn withdrawal(entry: &Entry) -> TxnRequest {
    if ::kv::mutants::is("lock-cleanup-unguarded") {
        return when(created_at(&entry.key, entry.create_revision), delete(&entry.key));
    }
    let is_latest_claim = modified_at(&entry.key, entry.claimed_at);
    if entry.claimed_at == entry.create_revision {
        return when(is_latest_claim, delete(&entry.key));
    }
    // A range comparison succeeds only if it is true for every key in the range. So test that no key is older, and put
    // the delete in the failure branch.
    let RangeRequest { key, range_end, .. } = by_creation(&entry.name);
    let is_first = Compare {
        result: CompareResult::Greater as i32,
        range_end,
        ..created_at(&key, entry.create_revision - 1)
    };
    let unless_first = TxnRequest {
        compare: vec![is_first],
        success: Vec::new(),
        failure: only(delete(&entry.key)),
    };
    when(is_latest_claim, Request::RequestTxn(unless_first))
}

fn when(compare: Compare, then: Request) -> TxnRequest {
    TxnRequest {
        compare: vec![compare],
        success: only(then),
        failure: Vec::new(),
    }
}

fn only(request: Request) -> Vec<RequestOp> {
    vec![RequestOp { request: Some(request) }]
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

fn modified_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn delete(key: &Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    })
}

/// A watch registration that signals changes in a key range.
pub(crate) struct Watched<M: Member> {
    member: Arc<M>,
    stream: Arc<Stream>,
    registration: Arc<Registration>,
    _memory: Charge,
}

impl<M: Member> Watched<M> {
    /// Registers a watch on `range`. Every later change in the range is signalled.
    pub fn new(queue: &LockQueue<M>, range: KeyRange) -> Result<Self, Error> {
        let (member, memory) = (
            &queue.member,
            queue.connection.charge(Use::Watches, watch_bytes(&range))?,
        );
        let stream = Arc::new(Stream::on_this_runtime(None));
        let (registration, _) = member.watchers().register(&stream, 0, range);
        Ok(Self {
            member: Arc::clone(member),
            stream,
            registration,
            _memory: memory,
        })
    }

    async fn changed(&self) {
        self.stream.woken().await;
        // Clear the marks so that the next change wakes the stream again.
        self.stream.take_marked();
        self.registration.take_mark();
    }
}

impl<M: Member> Drop for Watched<M> {
    fn drop(&mut self) {
        self.member.watchers().unregister(&self.registration);
    }
}

fn exists(found: &RangeResponse, create_revision: i64) -> bool {
    found.kvs.iter().any(|found| found.create_revision == create_revision)
}

/// Returns the prefix of a queue's keys.
fn key_prefix(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Returns the range of a queue's keys.
pub(crate) fn queue_range(name: &Bytes) -> KeyRange {
    let RangeRequest { key, range_end, .. } = by_creation(name);
    KeyRange::new(key, range_end)
}

/// Returns a request for the oldest key of a queue.
fn by_creation(name: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key_prefix(name),
        // '0' is the byte after '/'.
        range_end: [&name[..], b"0"].concat().into(),
        limit: 1,
        sort_target: SortTarget::Create as i32,
        sort_order: SortOrder::Ascend as i32,
        ..RangeRequest::default()
    }
}

/// Formats a lease ID like Go's `%x`: a negative ID gets a minus sign.
fn hex(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_key_format_matches_etcd() {
        assert_eq!((hex(0x694d), hex(-7)), ("694d".to_owned(), "-7".to_owned()));
        let range = queue_range(&"a".into());
        assert!(range.contains(b"a/1") && !range.contains(b"a") && !range.contains(b"a0") && !range.contains(b"ab/1"));
    }
}
