//! The gRPC stream of one watch on one member, and the reasons for which it ends.

use std::sync::Arc;

use proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use super::timeline::Timeline;
use crate::{
    Error,
    error::{Disposition, classify_read, from_status},
    transport::{health::Eviction, route::Endpoint},
};

/// Capacity of the request channel, which holds the create request and a few progress requests.
const REQUEST_CHANNEL_CAPACITY: usize = 8;

/// An open watch stream, and any events received so far for a revision that is not yet complete.
#[derive(Debug)]
pub(super) struct WatchStream {
    pub endpoint: Arc<Endpoint>,
    pub opened_at: Instant,
    requests: mpsc::Sender<WatchRequest>,
    pub responses: Streaming<WatchResponse>,
    pub unfinished: Vec<Event>,
    /// The revision after this stream's last event, or at which the stream started.
    pub event_revision_min: i64,
    /// Whether the last progress request was the client's own, whose response the application does not expect.
    pub hides_progress: bool,
    pub evictions: watch::Receiver<Eviction>,
}

/// The reason a stream ended, and whether to resume the watch.
#[derive(Debug)]
pub(super) enum Stop {
    Resume(Error),
    Final(Error),
}

impl WatchStream {
    /// Opens a stream, and returns it with its first response.
    pub async fn open(
        endpoint: &Arc<Endpoint>,
        mut create: WatchCreateRequest,
        timeline: &Timeline,
    ) -> Result<(Self, Response<WatchResponse>), Stop> {
        // Without progress notifications, a quiet watch would resume at a revision that was compacted long ago.
        create.progress_notify = true;
        let event_revision_min = create.start_revision;
        let evictions = endpoint.health().evictions();
        let (requests, receiver) = mpsc::channel(REQUEST_CHANNEL_CAPACITY);
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        requests.try_send(create).expect("a new channel has capacity");
        let request = timeline.request(ReceiverStream::new(receiver));
        let mut client = WatchClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await;
        let (metadata, mut responses, extensions) = responses.map_err(|status| stop_of(&status))?.into_parts();
        let first = receive(&mut responses).await?;
        let stream = Self {
            endpoint: Arc::clone(endpoint),
            opened_at: Instant::now(),
            requests,
            responses,
            unfinished: Vec::new(),
            event_revision_min,
            hides_progress: false,
            evictions,
        };
        Ok((stream, Response::from_parts(metadata, first, extensions)))
    }

    pub fn request_progress(&self) {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        // If the channel is full, drop this request. The channel already holds other progress requests, and one
        // response satisfies them all.
        let _ = self.requests.try_send(WatchRequest {
            request_union: Some(progress),
        });
    }
}

pub(super) async fn receive(responses: &mut Streaming<WatchResponse>) -> Result<WatchResponse, Stop> {
    match responses.message().await {
        Ok(Some(response)) => Ok(response),
        Ok(None) => Err(Stop::Resume(Error::Unavailable {
            cause: "the stream ended".to_owned(),
        })),
        Err(status) => Err(stop_of(&status)),
    }
}

/// Returns an error if this response cancels the watch.
pub(super) fn check_canceled(response: &WatchResponse) -> Result<(), Stop> {
    if response.compact_revision != 0 {
        return Err(Stop::Final(Error::Compacted {
            compact_revision: response.compact_revision,
        }));
    }
    if !response.canceled {
        return Ok(());
    }
    let reason = if response.cancel_reason.is_empty() {
        proto::Error::WatchCanceled.text()
    } else {
        response.cancel_reason.as_str()
    };
    let error = Error::from_text(Code::Cancelled, reason);
    match error.row() {
        Some(proto::Error::NoLeader | proto::Error::Stopped) => Err(Stop::Resume(error)),
        _ => Err(Stop::Final(error)),
    }
}

pub(super) fn stop_of(status: &Status) -> Stop {
    let error = from_status(status);
    // Reopening a watch is always safe, so treat an unexplained stream reset like a lost connection.
    let lost = matches!(status.code(), Code::Unavailable | Code::Internal | Code::Cancelled);
    if lost || classify_read(status) != Disposition::Final {
        Stop::Resume(error)
    } else {
        Stop::Final(error)
    }
}
