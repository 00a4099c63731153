//! Maintenance.Snapshot: streams the state as an etcd snapshot file in chunks, followed by its SHA-256.
//!
//! If a leader is available, the snapshot contains every write acknowledged before the request. Otherwise it contains
//! this member's local state, which may be all that is left of the cluster, unless the request requires a leader.
//!
//! A login without a quorum may have used a former password. It gets a snapshot only from a member that has lost its
//! files, because any other member's data can be saved from its directory.

use host::snapshots::{CHECKSUM_BYTES, Outgoing, refused};
use proto::{
    ETCD_CLUSTER_VERSION, Error,
    etcdserverpb::{SnapshotRequest, SnapshotResponse},
};
use tonic::{Code, Status};

use crate::{
    member::Admin,
    rpc::{
        call::Context,
        caller::Caller,
        counters::CallTracker,
        lazy_stream::Source,
        leaderless::promptly,
        metadata::token_of,
        request::{Request, decoded},
        response_body::ResponseBody,
    },
};

const UNCONFIRMED_PASSWORD: Error = Error::FailedPrecondition(
    "dipper: this member cannot confirm the password without a quorum, so it sends no snapshot. Restore the quorum, or \
     stop the member and run `dipperctl snapshot save --data-dir DIR FILE` on its host",
);

pub(crate) async fn handle<M: Admin>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let _: SnapshotRequest = decoded(message)?;
    let call = head.begin().await?;
    // Only a status token is admitted although it is not valid for other requests.
    let has_status_token = head.context.principal(token_of(&head.metadata)).is_err();
    if has_status_token && !head.context.member.has_lost_files() {
        return Err(call.refuse(&UNCONFIRMED_PASSWORD).await);
    }
    let caller = call.caller.clone();
    let tracker = call.into_stream().await?;
    // Send the response headers immediately. Scanning many keys takes time, and a client that gets no response may try
    // another member.
    Ok(ResponseBody::stream(SnapshotStream {
        context: head.context,
        tracker,
        caller,
        outgoing: None,
    }))
}

struct SnapshotStream<M: Admin> {
    context: Context<M>,
    tracker: CallTracker,
    caller: Caller,
    outgoing: Option<Outgoing>,
}

impl<M: Admin> SnapshotStream<M> {
    async fn begin(&self) -> Result<Outgoing, Error> {
        let member = &self.context.member;
        // Without a leader there is no read index to wait for.
        let must_be_current = || self.caller.requires_leader || member.cluster_status().leader != 0;
        if must_be_current()
            && let Err(error) = promptly(&**member, member.read_index(self.caller.deadline)).await
            && must_be_current()
        {
            // A snapshot could silently lack acknowledged writes. The client can get a complete one from another member.
            return Err(error);
        }
        member.view().refuse_if_cleared()?;
        self.caller.refuse_if_moved(&member.view())?;
        member.back_up(self.caller.deadline).await
    }

    async fn next_piece(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        let mut outgoing = match self.outgoing.take() {
            Some(outgoing) => outgoing,
            None => self.begin().await?,
        };
        let Some(blob) = outgoing.next().await.transpose().map_err(|error| refused(&error))? else {
            return Ok(None);
        };
        self.context
            .member
            .view()
            .auth()
            .may_administer(&self.caller.principal)?;
        let outgoing = self.outgoing.insert(outgoing);
        Ok(Some(SnapshotResponse {
            // Like etcd, send no header.
            header: None,
            // As in etcd, the count excludes the checksum.
            remaining_bytes: outgoing.bytes_left.saturating_sub(CHECKSUM_BYTES as u64),
            blob,
            version: ETCD_CLUSTER_VERSION.to_owned(),
        }))
    }
}

impl<M: Admin> Source for SnapshotStream<M> {
    type Item = SnapshotResponse;

    async fn next(&mut self) -> Option<Result<SnapshotResponse, Status>> {
        match self.next_piece().await {
            Ok(Some(piece)) => {
                self.tracker.sent(1, 0);
                Some(Ok(piece))
            }
            Ok(None) => {
                self.tracker.end(Code::Ok);
                None
            }
            Err(error) => {
                let status = self.context.status(&error);
                self.tracker.end(status.code());
                Some(Err(status))
            }
        }
    }
}
