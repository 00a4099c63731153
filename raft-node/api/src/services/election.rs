//! The Election service: the oldest candidate is the leader, and its key holds the proclaimed value. See `lock_queue`.

use super::lock_queue::{LockQueue, Watched, queue_range};
use crate::{
    limits::RANGE_CHUNK_BYTES,
    member::Member,
    rpc::{
        admission::Claim,
        call::Context,
        counters::CallTracker,
        lazy_stream::Source,
        metered_read::{self, Effort},
        request::{Request, decoded},
        response_body::ResponseBody,
        response_header::header,
        stream_shutdown::evicted,
        table::Rpc,
    },
};
use ::kv::{Event, PrevKv, Reserve};
use bytes::Bytes;
use proto::{
    Error, KeyRange,
    etcdserverpb::{PutRequest, ResponseHeader, request_op},
    mvccpb::KeyValue,
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse,
    },
};
use std::collections::VecDeque;
use tonic::{Code, Status};

const NOT_LEADER: Error = Error::Unknown("election: not leader");
/// The error returned when a candidate's key was deleted, usually because its lease expired.
const EXPIRED: Error = Error::Unknown("election: session expired");
const NO_LEADER: Error = Error::Unknown("election: no leader");
const NO_KEY: Error = Error::Unknown("\"leader\" field must be provided");

pub(crate) async fn campaign<M: Member>(
    mut queue: LockQueue<M>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let (entry, cleanup) = queue.enter(&request.name, Some(request.value), request.lease).await?;
    let header = queue.wait_for_turn(&entry, EXPIRED).await?;
    cleanup.disarm();
    Ok(CampaignResponse {
        header,
        leader: Some(LeaderKey {
            name: request.name,
            key: entry.key,
            rev: entry.create_revision,
            lease: entry.lease,
        }),
    })
}

pub(crate) async fn proclaim<M: Member>(
    queue: LockQueue<M>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Error> {
    let leader = request.leader.ok_or(NO_KEY)?;
    let put = request_op::Request::RequestPut(PutRequest {
        key: leader.key.clone(),
        value: request.value,
        lease: leader.lease,
        ..PutRequest::default()
    });
    let reply = queue.if_created_at(&leader.key, leader.rev, put).await?;
    if reply.succeeded {
        Ok(ProclaimResponse { header: reply.header })
    } else {
        Err(NOT_LEADER)
    }
}

pub(crate) async fn leader<M: Member>(queue: LockQueue<M>, request: LeaderRequest) -> Result<LeaderResponse, Error> {
    let (header, holder) = queue.holder(&request.name).await?.ok_or(NO_LEADER)?;
    Ok(LeaderResponse {
        header,
        kv: Some(holder),
    })
}

/// Deletes the leader's key. Succeeds without effect if that key is already gone.
pub(crate) async fn resign<M: Member>(queue: LockQueue<M>, request: ResignRequest) -> Result<ResignResponse, Error> {
    let leader = request.leader.ok_or(NO_KEY)?;
    let reply = queue.leave(&leader.key, leader.rev).await?;
    Ok(ResignResponse { header: reply.header })
}

/// Handles `Observe`: streams the current leader, then every proclaimed value and every later leader.
pub(crate) async fn handle_observe<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request: LeaderRequest = decoded(message)?;
    let call = head.begin().await?;
    // Deny the stream before it opens, so that the audit log does not show it as granted.
    let (member, keys) = (&*head.context.member, queue_range(&request.name));
    let may_read = || member.view().auth().may_read(&call.caller.principal, &keys);
    if may_read().is_err()
        && let Err(error) = call.caller.read_index(member).await.and_then(|_| may_read())
    {
        return Err(call.refuse(&error).await);
    }
    let (queue, account) = (LockQueue::new(&head, &call), call.account());
    let tracker = call.into_stream().await?;
    Ok(ResponseBody::charged_stream(
        account,
        Observer {
            context: head.context,
            tracker,
            queue,
            name: request.name,
            leader: None,
            unsent: VecDeque::new(),
            unsent_memory: None,
        },
    ))
}

struct Observer<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    queue: LockQueue<M>,
    name: Bytes,
    /// The leader's key and the next revision to read.
    leader: Option<(Bytes, i64)>,
    unsent: VecDeque<LeaderResponse>,
    unsent_memory: Option<Claim>,
}

impl<M: Member> Observer<M> {
    async fn find_leader(&mut self) -> Result<(), Error> {
        let watched = Watched::new(&self.queue, queue_range(&self.name))?;
        loop {
            if let Some((header, holder)) = self.queue.holder(&self.name).await? {
                let revision = header.map_or(holder.mod_revision, |header| header.revision);
                self.leader = Some((holder.key.clone(), revision + 1));
                self.queue_response(header, holder);
                return Ok(());
            }
            self.queue.wait(&watched).await?;
        }
    }

    /// Queues a response for each value that the leader's `key` takes at or after revision `next`. Leaves `self.leader`
    /// as `None` if the key is deleted.
    async fn follow(&mut self, key: Bytes, mut next: i64) -> Result<(), Error> {
        let range = KeyRange::Key(key.clone());
        let watched = Watched::new(&self.queue, range.clone())?;
        loop {
            let view = self.queue.member.view();
            let caller = self.queue.request_caller();
            view.auth().may_read(&caller.principal, &range)?;
            view.moved().check(&range)?;
            // The read consumes the view. An idle observer that kept it would pin deleted data on disk.
            let (revision, from) = (view.revision(), range.clone());
            let read = move |reserve: Reserve<'_>| {
                let page = view.events(&from, next, RANGE_CHUNK_BYTES, PrevKv::Without);
                let events = page.iter().flat_map(|page| &page.events);
                reserve(events.map(Event::bytes).sum()).map(|()| page)
            };
            let payer = (self.queue.account.clone(), caller.deadline);
            let page;
            (page, self.unsent_memory) = metered_read::read(&*self.queue.member, payer, Effort::Scan, read).await?;
            // The events were compacted: start again from the current leader.
            let Ok(page) = page else { return Ok(()) };
            next = page.next_revision;
            for event in page.events {
                match event.to_proto(PrevKv::Without).kv {
                    Some(kv) if event.record.is_some() => {
                        self.queue_response(Some(header(&*self.context.member, event.revision)), kv);
                    }
                    _ => return Ok(()),
                }
            }
            if !self.unsent.is_empty() {
                self.leader = Some((key, next));
                return Ok(());
            }
            // Wait only after reading all events. Each page scans a limited number of events, so the event that woke
            // this observer may be on a later page.
            if next > revision {
                self.queue.wait(&watched).await?;
            }
        }
    }

    fn queue_response(&mut self, header: Option<ResponseHeader>, kv: KeyValue) {
        self.unsent.push_back(LeaderResponse { header, kv: Some(kv) });
    }
}

impl<M: Member> Source for Observer<M> {
    type Item = LeaderResponse;

    async fn next(&mut self) -> Option<Result<LeaderResponse, Status>> {
        loop {
            let unsent = self.unsent.pop_front();
            if self.unsent.is_empty() {
                self.unsent_memory = None;
            }
            if let Some(unsent) = unsent {
                self.tracker.sent(1, 0);
                return Some(Ok(unsent));
            }
            let evicted = evicted(&self.context, Rpc::Observe, false);
            let observed = async {
                match self.leader.take() {
                    None => self.find_leader().await,
                    Some((key, next)) => self.follow(key, next).await,
                }
            };
            let result = tokio::select! {
                result = observed => result,
                () = evicted => Err(Error::Stopped),
            };
            if let Err(error) = result {
                let status = self.context.status(&error);
                self.tracker.end(status.code());
                return (status.code() != Code::Ok).then_some(Err(status));
            }
        }
    }
}
