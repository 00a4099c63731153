//! The Lease service. Grants and revocations go through the log. Only the leader tracks the remaining TTL, so other
//! members query it. Non-deterministic values (the id, the effective TTL) are chosen here, before proposing.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
};

use ::kv::{Principal, Reserve, Response as Applied};
use futures_util::FutureExt;
use proto::{
    Error,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse,
    },
    node::command::Op,
    usage::Asked,
};
use replica::LEASE_UNDECIDED;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::kv::write;
use crate::{
    client_limits::Limit,
    lifecycle::steering::Steering,
    limits::{LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_PER_RENEWAL_MAX, LEASES_UNDECIDED_MAX, LISTED_LEASE_BYTES},
    member::Member,
    rpc::{
        audit::{Outcome, Receipt, Requester, Summary, details},
        call::{Call, Context},
        caller::Caller,
        counters::CallTracker,
        lazy_stream::Source,
        leaderless::promptly,
        metered_read::{self, Effort, explain_size, with_encoding},
        request::{Messages, Request},
        response_body::ResponseBody,
        response_header::{filled, header},
        stream_shutdown::StreamShutdown,
        table::Rpc,
    },
    tracing::{
        Trace, {self},
    },
};

/// Handles a `LeaseKeepAlive` stream.
pub(crate) async fn handle_keep_alives<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, requests) = request.messages().await?;
    let call = head.begin().await?;
    let caller = call.caller.clone();
    let tracker = call.into_stream().await?;
    let shutdown = StreamShutdown::new(&head.context, head.rpc, caller.requires_leader);
    Ok(ResponseBody::stream(KeepAlives {
        requester: head.context.requester(caller.principal.name.clone()),
        context: head.context,
        tracker,
        principal: caller.principal,
        fails_over: caller.fails_over,
        trace: caller.trace,
        requests,
        shutdown,
        unsent: VecDeque::new(),
        undecided: BTreeMap::new(),
        end: None,
    }))
}

/// Lists all leases. A lease reveals information about its keys, so the caller must be able to read all leased keys.
pub(crate) async fn leases<M: Member>(
    member: &M,
    _: LeaseLeasesRequest,
    call: &Call<'_, M>,
) -> Result<LeaseLeasesResponse, Error> {
    // The list is local, as in etcd. etcdctl sets no deadline, so it would retry for minutes without a quorum.
    let view = member.view();
    view.refuse_if_cleared()?;
    let header = Some(header(member, view.revision()));
    let readable = view.auth().readable(&call.caller.principal)?;
    let read = move |reserve: Reserve<'_>| {
        allowed(
            readable
                .as_ref()
                .is_none_or(|readable| view.are_attached_within(readable)),
        )?;
        reserve(view.leases_total() * LISTED_LEASE_BYTES)?;
        Ok(view.leases().into_iter().map(|id| LeaseStatus { id }).collect())
    };
    let leases = call.read(Effort::LongScan, read).await?;
    Ok(LeaseLeasesResponse { header, leases })
}

fn allowed(may: bool) -> Result<(), Error> {
    if may { Ok(()) } else { Err(Error::PermissionDenied) }
}

pub async fn grant<M: Member>(
    member: &M,
    mut request: LeaseGrantRequest,
    caller: &Caller,
) -> Result<LeaseGrantResponse, Error> {
    if request.ttl > LEASE_TTL_MAX {
        return Err(Error::LeaseTTLTooLarge);
    }
    // The limit is not checked when the grant is applied, because members may differ in budget and version.
    let leases_max = member.limits().memory.leases_max();
    if member.view().leases_total() >= leases_max {
        Limit::LEASES.record();
        return Err(Error::ResourceExhausted(format!(
            "dipper: too many leases: this member's memory budget allows {leases_max}. Revoke leases, let them expire, \
             or raise the budget of all members"
        )));
    }
    request.ttl = request.ttl.max(LEASE_TTL_MIN);
    let chosen_here = request.id == 0;
    loop {
        if chosen_here {
            request.id = member.next_lease_id();
        }
        match write(member, Op::LeaseGrant(request), caller).await {
            Ok(Applied::LeaseGrant(reply)) => {
                return Ok(LeaseGrantResponse {
                    header: Some(filled(member, reply.header)),
                    ..reply
                });
            }
            Ok(other) => panic!("a grant was applied as {other:?}"),
            // The generated lease id collides with an id that a client chose. The caller never saw the generated id, so
            // try another.
            Err(Error::LeaseExist) if chosen_here && Instant::now() < caller.deadline => {}
            Err(error) => return Err(error),
        }
    }
}

pub async fn revoke<M: Member>(
    member: &M,
    request: LeaseRevokeRequest,
    caller: &Caller,
) -> Result<LeaseRevokeResponse, Error> {
    match write(member, Op::LeaseRevoke(request), caller).await? {
        Applied::LeaseRevoke(reply) => Ok(LeaseRevokeResponse {
            header: Some(filled(member, reply.header)),
        }),
        other => panic!("a revoke was applied as {other:?}"),
    }
}

pub(crate) async fn time_to_live<M: Member>(
    member: &M,
    request: LeaseTimeToLiveRequest,
    call: &Call<'_, M>,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let (id, caller) = (request.id, &call.caller);
    let view = caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    caller.refuse_if_moved(&view)?;
    let ttl = member.lease_remaining(id, caller.deadline).await?;
    let readable = view.auth().readable(&caller.principal)?;
    let read = move |reserve: Reserve<'_>| {
        let Some(lease) = view.lease(id) else { return Ok(None) };
        let mut keys = Vec::new();
        if request.keys {
            allowed(
                readable
                    .as_ref()
                    .is_none_or(|readable| view.is_attached_within(id, readable)),
            )?;
            keys = view.lease_keys_metered(id, &mut with_encoding(reserve))?;
        }
        Ok(Some((lease.ttl, keys)))
    };
    let effort = if request.keys { Effort::Scan } else { Effort::Lookup };
    let found = call.read(effort, read).await;
    let found = found.map_err(|error| explain_size(error, "the keys of this lease", "omit them"))?;
    let header = Some(header(member, member.view().revision()));
    Ok(match found {
        Some((granted_ttl, keys)) if ttl >= 0 => LeaseTimeToLiveResponse {
            header,
            id,
            ttl,
            granted_ttl,
            keys,
        },
        _ => LeaseTimeToLiveResponse {
            header,
            id,
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
        },
    })
}

/// The server-side state of a `LeaseKeepAlive` stream, which sends one response per request. Renewals are batched:
/// requests that arrive during one round of renewals are renewed together in the next round.
///
/// Responses are in request order, with one exception. If a lease's grant, revocation or expiry is delayed by a slow
/// apply, the response for that lease is deferred, so that the stream's other leases stay alive.
pub struct KeepAlives<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    principal: Principal,
    /// The sender of each renewal, if the audit log is enabled.
    requester: Option<Requester>,
    fails_over: bool,
    trace: Trace,
    requests: Messages<LeaseKeepAliveRequest>,
    shutdown: StreamShutdown,
    /// Unsent responses of the last round.
    unsent: VecDeque<LeaseKeepAliveResponse>,
    /// Leases whose renewal must be retried in the next round. Maps each lease ID to the number of requests that await
    /// a response.
    undecided: BTreeMap<i64, usize>,
    /// The stream's final status, which is reported after all responses in `unsent`. `None` while the stream is open.
    end: Option<Result<(), Status>>,
}

impl<M: Member> Source for KeepAlives<M> {
    type Item = LeaseKeepAliveResponse;

    async fn next(&mut self) -> Option<Result<LeaseKeepAliveResponse, Status>> {
        while self.unsent.is_empty() && self.has_more_rounds() {
            self.renew().await;
        }
        if let Some(response) = self.unsent.pop_front() {
            self.tracker.sent(1, 0);
            return Some(Ok(response));
        }
        if let Some(Err(status)) = self.end.take() {
            self.tracker.end(status.code());
            return Some(Err(status));
        }
        self.tracker.end(Code::Ok);
        None
    }
}

impl<M: Member> KeepAlives<M> {
    fn has_more_rounds(&self) -> bool {
        match self.end {
            None => true,
            Some(Ok(())) => !self.undecided.is_empty(),
            Some(Err(_)) => false,
        }
    }

    /// Renews one batch of leases: those whose renewal must be retried (`undecided`), and those in newly arrived
    /// requests. If there is nothing to renew, waits for the next request.
    async fn renew(&mut self) {
        let mut ids = Vec::new();
        tokio::select! {
            biased;
            error = self.shutdown.wait() => {
                self.end = Some(Err(self.context.status(&error)));
                return;
            }
            () = async {}, if !self.undecided.is_empty() => {}
            request = self.requests.message() => self.take(request, &mut ids),
        }
        while self.end.is_none()
            && ids.len() < LEASES_PER_RENEWAL_MAX
            && self.undecided.len() < LEASES_UNDECIDED_MAX
            && let Some(request) = self.requests.message().now_or_never()
        {
            self.take(request, &mut ids);
        }
        self.tracker.received(ids.len());
        if self.context.counters.usage().has_subscribers() {
            let asked = Asked {
                operations: ids.len() as u64,
                ..Asked::default()
            };
            self.context
                .count_stream_messages(&self.principal.name, "LeaseKeepAlive", &[], asked);
        }
        let _steps: Vec<_> = ids
            .iter()
            .map(|id| self.trace.step(|| tracing::of_renewal(*id)))
            .collect();
        let earlier = std::mem::take(&mut self.undecided);
        ids.splice(..0, earlier.keys().copied());
        if ids.is_empty() {
            return;
        }
        let (context, principal) = (&self.context, &self.principal);
        let renewal = async {
            tokio::select! {
                biased;
                result = renewed(context, &ids, principal) => result,
                error = self.shutdown.wait() => Err(error),
                error = Steering::renewal_stalls(context.steering.as_deref(), context.library) => Err(error),
                result = promptly(&*context.member, pending()), if self.fails_over => result,
            }
        };
        let renewed = match &self.requester {
            Some(requester) => Box::pin(audited(context, &ids, requester, renewal)).await,
            None => renewal.await,
        };
        match renewed {
            Ok(responses) => self.queue(responses, earlier.into_values()),
            Err(error) => self.end = Some(Err(self.context.status(&error))),
        }
    }

    /// Queues the responses of one renewal round, and adds the leases that need a retry to `undecided`.
    ///
    /// For each of `responses` in order, `owed` yields how many requests wait for that response. Once `owed` is
    /// exhausted, the count is 1.
    fn queue(&mut self, responses: Vec<LeaseKeepAliveResponse>, owed: impl Iterator<Item = usize>) {
        for (response, count) in responses.into_iter().zip(owed.chain(std::iter::repeat(1))) {
            if response.ttl == LEASE_UNDECIDED {
                *self.undecided.entry(response.id).or_default() += count;
            } else {
                self.unsent.extend(std::iter::repeat_n(response, count));
            }
        }
    }

    fn take(&mut self, request: Result<Option<LeaseKeepAliveRequest>, Status>, ids: &mut Vec<i64>) {
        match request {
            Ok(Some(request)) => ids.push(request.id),
            Ok(None) => self.end = Some(Ok(())),
            Err(status) => self.end = Some(Err(status)),
        }
    }
}

/// Awaits the `renewal` of the leases `ids`, and writes a line to the audit log for each.
async fn audited<M: Member>(
    context: &Context<M>,
    ids: &[i64],
    requester: &Requester,
    renewal: impl Future<Output = Result<Vec<LeaseKeepAliveResponse>, Error>>,
) -> Result<Vec<LeaseKeepAliveResponse>, Error> {
    static NOT_FOUND: Error = Error::LeaseNotFound;
    let duty = requester.data_duty();
    duty.admit(&requester.log)?;
    let result = renewal.await;
    let (summary, mut receipt) = (Summary::default(), None);
    for (at, &id) in ids.iter().enumerate() {
        let outcome = match result.as_ref().map(|responses| responses[at].ttl) {
            // The next round retries it.
            Ok(LEASE_UNDECIDED) => continue,
            Ok(0) => Outcome::of_error(&NOT_FOUND),
            Ok(_) => Outcome::Ok(&summary),
            Err(error) => Outcome::of_error(error),
        };
        let revision = || Some(context.member.view().revision());
        let line = requester.record((Rpc::LeaseKeepAlive, duty), || details::lease(id), outcome, revision);
        Receipt::merge(&mut receipt, line);
    }
    Receipt::wait(receipt).await.and(result)
}

async fn renewed<M: Member>(
    context: &Context<M>,
    ids: &[i64],
    principal: &Principal,
) -> Result<Vec<LeaseKeepAliveResponse>, Error> {
    let member = &*context.member;
    let (view, deadline) = (member.view(), Instant::now() + member.limits().request_timeout);
    // Renewing a lease keeps its keys alive, so it requires write permission on them.
    if let Some(writable) = view.auth().writable(principal)? {
        let distinct: BTreeSet<i64> = ids.iter().copied().collect();
        let may = move |_: Reserve<'_>| allowed(distinct.iter().all(|id| view.is_attached_within(*id, &writable)));
        metered_read::read(member, (context.account(&principal.name), deadline), Effort::Scan, may).await?;
    }
    // Read the revision before renewing, as etcd does. The header's revision may then be slightly old, but never too
    // new.
    let header = header(member, member.view().revision());
    // The leader extends a lease as soon as a renewal arrives, so it must not get those that a restore has ended.
    let renewable = member.view().without_ended_leases(ids);
    let ttls = member.lease_renew(renewable, deadline).await?;
    // Refusing only now keeps the leases alive through a move that is abandoned.
    member.view().refuse_if_leases_are_elsewhere()?;
    let response = |(id, ttl)| LeaseKeepAliveResponse {
        header: Some(header),
        id,
        ttl,
    };
    Ok(ids.iter().copied().zip(ttls).map(response).collect())
}
