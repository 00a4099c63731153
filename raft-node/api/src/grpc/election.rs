//! The Election service: whoever has stood longest leads, with the value that they proclaim (`queue`).

use super::{
    call::Context,
    counters::Started,
    header::header,
    lock_queue::{LockQueue, Watched, all_below},
    member::Member,
    pulled::Source,
    request::{Request, decoded},
    response_body::ResponseBody,
};
use crate::limits::RANGE_CHUNK_BYTES;
use ::kv::PrevKv;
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
use std::{collections::VecDeque, sync::Arc};
use tonic::{Code, Status};

const NOT_LEADER: Error = Error::Unknown("election: not leader");
/// The lease has ended while its client waited.
const EXPIRED: Error = Error::Unknown("election: session expired");
const NO_LEADER: Error = Error::Unknown("election: no leader");
const NO_KEY: Error = Error::Unknown("\"leader\" field must be provided");

pub(super) async fn campaign<M: Member>(
    mut queue: LockQueue<M>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let entry = queue.enter(&request.name, request.value.clone(), request.lease).await?;
    let leaving = queue.leaving(&entry);
    if entry.held.as_ref().is_some_and(|held| *held != request.value) {
        set(&queue, &entry.key, entry.made_at, request.value, entry.lease).await?;
    }
    let header = queue.wait_for_turn(&request.name, &entry, EXPIRED).await?;
    leaving.keep();
    Ok(CampaignResponse {
        header,
        leader: Some(LeaderKey {
            name: request.name,
            key: entry.key,
            rev: entry.made_at,
            lease: entry.lease,
        }),
    })
}

async fn set<M: Member>(
    queue: &LockQueue<M>,
    key: &Bytes,
    made_at: i64,
    value: Bytes,
    lease: i64,
) -> Result<Option<ResponseHeader>, Error> {
    let put = PutRequest {
        key: key.clone(),
        value,
        lease,
        ..PutRequest::default()
    };
    let reply = queue
        .if_made_at(key, made_at, request_op::Request::RequestPut(put), None)
        .await?;
    if reply.succeeded {
        Ok(reply.header)
    } else {
        Err(NOT_LEADER)
    }
}

pub(super) async fn proclaim<M: Member>(
    queue: LockQueue<M>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Error> {
    let leader = request.leader.ok_or(NO_KEY)?;
    let header = set(&queue, &leader.key, leader.rev, request.value, leader.lease).await?;
    Ok(ProclaimResponse { header })
}

pub(super) async fn leader<M: Member>(queue: LockQueue<M>, request: LeaderRequest) -> Result<LeaderResponse, Error> {
    let (header, holder) = queue.holder(&request.name).await?.ok_or(NO_LEADER)?;
    Ok(LeaderResponse {
        header,
        kv: Some(holder),
    })
}

/// One who leads no more has nothing to give up.
pub(super) async fn resign<M: Member>(queue: LockQueue<M>, request: ResignRequest) -> Result<ResignResponse, Error> {
    let leader = request.leader.ok_or(NO_KEY)?;
    let reply = queue.leave(&leader.key, leader.rev).await?;
    Ok(ResignResponse { header: reply.header })
}

/// Every leader, and everything that each proclaims, from the present one on.
pub(super) async fn answer_observe<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request: LeaderRequest = decoded(message)?;
    let mut call = head.begin().await?;
    call.caller.principal = call.caller.principal.whatever_password();
    let queue = LockQueue::new(&head, &call);
    let started = call.into_stream();
    Ok(ResponseBody::stream(Observer {
        context: head.context,
        started,
        queue,
        name: request.name,
        leader: None,
        news: VecDeque::new(),
    }))
}

struct Observer<M: Member> {
    context: Context<M>,
    started: Started,
    queue: LockQueue<M>,
    name: Bytes,
    /// Their key, and the first revision that was not looked at.
    leader: Option<(Bytes, i64)>,
    news: VecDeque<LeaderResponse>,
}

impl<M: Member> Observer<M> {
    async fn find_leader(&mut self) -> Result<(), Error> {
        let watched = Watched::new(&self.queue.member, all_below(&self.name))?;
        loop {
            if let Some((header, holder)) = self.queue.holder(&self.name).await? {
                let revision = header.map_or(holder.mod_revision, |header| header.revision);
                self.leader = Some((holder.key.clone(), revision + 1));
                self.tell(header, holder);
                return Ok(());
            }
            self.queue.wait(&watched).await?;
        }
    }

    /// Looks what the leader has proclaimed since, and whether they still are.
    async fn follow(&mut self, key: Bytes, mut next: i64) -> Result<(), Error> {
        let range = KeyRange::Key(key.clone());
        let watched = Watched::new(&self.queue.member, range.clone())?;
        loop {
            let view = self.queue.member.view();
            view.auth().may_read(&self.queue.now().principal, &range)?;
            let (pulled, from) = (Arc::clone(&view), range.clone());
            let read = move || pulled.events(&from, next, RANGE_CHUNK_BYTES, PrevKv::Without);
            // What was compacted cannot be told any more: the present leader can.
            let Ok(page) = self.queue.member.blocking(read).await? else {
                return Ok(());
            };
            next = page.next_revision;
            for event in page.events {
                match event.to_proto(PrevKv::Without).kv {
                    Some(kv) if event.record.is_some() => {
                        self.tell(Some(header(&*self.context.member, event.revision)), kv);
                    }
                    _ => return Ok(()),
                }
            }
            if !self.news.is_empty() {
                self.leader = Some((key, next));
                return Ok(());
            }
            // A page ends when it has looked at much: what woke this observer may lie behind it.
            if next > view.revision() {
                self.queue.wait(&watched).await?;
            }
        }
    }

    fn tell(&mut self, header: Option<ResponseHeader>, kv: KeyValue) {
        self.news.push_back(LeaderResponse { header, kv: Some(kv) });
    }
}

impl<M: Member> Source for Observer<M> {
    type Item = LeaderResponse;

    async fn next(&mut self) -> Option<Result<LeaderResponse, Status>> {
        loop {
            if let Some(news) = self.news.pop_front() {
                self.started.sent(1, 0);
                return Some(Ok(news));
            }
            let looked = match self.leader.take() {
                None => self.find_leader().await,
                Some((key, next)) => self.follow(key, next).await,
            };
            if let Err(error) = looked {
                let status = self.context.status(&error);
                self.started.end(status.code());
                return (status.code() != Code::Ok).then_some(Err(status));
            }
        }
    }
}
