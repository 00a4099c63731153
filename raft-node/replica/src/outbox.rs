//! Collects the frames to peers and the responses to clients until the step ends.

use proto::{
    Error,
    node::{
        Accepted, Lane, NotDone, PeerFrame, PeerReply, PeerRequest, Withdraw, peer_frame::Body,
        peer_reply::Body as ReplyBody, peer_request::Body as RequestBody,
    },
};

use crate::{
    log::EntryId,
    member_id::MemberId,
    output::{Answer, Outgoing},
};

/// The frames of the current step.
///
/// A follower needs the leader for three kinds of request. It forwards writes and learns the ID of their entry, it
/// requests a read index, and it relays lease requests. Every request has a unique ID, and a response to an ID that is
/// no longer pending is dropped. Reads are idempotent, so they are resent under the same ID. A request with writes is
/// never resent.
pub struct Outbox {
    frames: Vec<Outgoing>,
    first_request: u64,
    last_request: u64,
}

/// A peer that waits for a response, and the ID of its request.
#[derive(Clone, Copy)]
pub struct Requester {
    pub member: MemberId,
    pub request: u64,
}

impl Outbox {
    /// Creates an outbox that numbers requests upwards from a number that depends on `seed`.
    pub fn new(seed: u64) -> Self {
        // Without the top bit, the numbers never wrap.
        let seed = seed & (u64::MAX >> 1);
        Self {
            frames: Vec::new(),
            first_request: seed + 1,
            last_request: seed,
        }
    }

    pub fn take(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.frames)
    }

    pub fn send(&mut self, to: MemberId, lane: Lane, frame: PeerFrame) {
        self.frames.push(Outgoing { to, lane, frame });
    }

    pub fn new_request_id(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    pub fn request(&mut self, to: MemberId, lane: Lane, id: u64, body: RequestBody) {
        self.send(to, lane, Body::Request(PeerRequest { id, body: Some(body) }).into());
    }

    /// Asks `leader` to append none of this process's forwarded requests up to the ID `last` from now on.
    pub fn withdraw(&mut self, leader: MemberId, term: u64, last: u64) {
        let first = self.first_request;
        self.request(
            leader,
            Lane::Bulk,
            last,
            RequestBody::Withdraw(Withdraw { term, first }),
        );
    }

    pub fn reply(&mut self, to: Requester, lane: Lane, body: ReplyBody) {
        let reply = PeerReply {
            id: to.request,
            body: Some(body),
        };
        self.send(to.member, lane, Body::Reply(reply).into());
    }

    /// Responds that the forwarded writes start at `offset` in `entry`.
    pub fn accept(&mut self, to: Requester, entry: EntryId, offset: usize) {
        let accepted = Accepted {
            index: entry.index,
            term: entry.term,
            offset: offset as u64,
            names_origins: true,
        };
        self.reply(to, Lane::Bulk, ReplyBody::Accepted(accepted));
    }

    /// Responds that the forwarded writes have failed with `error`.
    pub fn refuse(&mut self, to: Requester, error: &Error) {
        self.reply(to, Lane::Bulk, ReplyBody::Refused(error.text().to_owned()));
    }

    /// Responds that the request was not executed, and names the `leader` to send it to.
    pub fn redirect(&mut self, to: Requester, leader: Option<MemberId>) {
        self.not_done(to, leader, false);
    }

    /// Responds that the request was not executed, because `leader` cannot take it now.
    pub fn busy(&mut self, to: Requester, leader: Option<MemberId>) {
        self.not_done(to, leader, true);
    }

    fn not_done(&mut self, to: Requester, leader: Option<MemberId>, busy: bool) {
        let leader = MemberId::to_raw(leader);
        self.reply(to, Lane::Urgent, ReplyBody::NotDone(NotDone { busy, leader }));
    }
}

/// The waiter and the error of a request that has failed.
pub type Failed<W> = (W, Error);

/// The responses of the current step to this member's clients.
pub struct Responses<W> {
    answers: Vec<(W, Answer)>,
    writes_failed: u64,
}

impl<W> Responses<W> {
    pub fn new() -> Self {
        Self {
            answers: Vec::new(),
            writes_failed: 0,
        }
    }

    pub fn take(&mut self) -> Vec<(W, Answer)> {
        std::mem::take(&mut self.answers)
    }

    pub fn push(&mut self, waiter: W, answer: Answer) {
        self.answers.push((waiter, answer));
    }

    pub fn fail_writes(&mut self, failed: Vec<Failed<W>>) {
        for (waiter, error) in failed {
            self.writes_failed += 1;
            self.push(waiter, Answer::Failed(error));
        }
    }

    pub fn fail_reads(&mut self, failed: Vec<Failed<W>>) {
        for (waiter, error) in failed {
            self.push(waiter, Answer::Failed(error));
        }
    }

    /// Returns the number of writes that have failed since startup without being applied.
    pub fn writes_failed(&self) -> u64 {
        self.writes_failed
    }
}
