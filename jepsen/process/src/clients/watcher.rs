//! Records a watch on one member, exactly as the server sends it.
//!
//! It uses gRPC directly, because the client library drops invalid responses that the checkers need to see. When the
//! stream breaks, the watch resumes after the last complete revision, under the same watcher number.

use std::time::Duration;

use dipper_client::etcdserverpb as pb;
use pb::{watch_client::WatchClient, watch_request::RequestUnion};
use requests::{RecordedWatch, Watching};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

use super::client::{Access, endpoint};
use checkers::history::WatchStep;

const CONNECT_TIME_MAX: Duration = Duration::from_millis(500);
/// Maximum time without any response, even to progress requests, before a stream is considered lost.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

/// What a watch does when a compaction cancels it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AfterCompaction {
    /// It resumes at the compact revision. Other members' watchers supply the skipped revisions.
    Resume,
    End,
}

/// Returns a future that records `watch` until it is dropped, or the server cancels the watch permanently.
pub fn follow<'a>(watch: RecordedWatch<'a>, access: &'a Access, after_compaction: AfterCompaction) -> Watching<'a> {
    let watcher = Watcher {
        watch,
        access,
        after_compaction,
    };
    Box::pin(watcher.run())
}

struct Watcher<'a> {
    watch: RecordedWatch<'a>,
    access: &'a Access,
    after_compaction: AfterCompaction,
}

/// The reason why a stream ended.
enum Ending {
    /// The connection failed, so no request was sent.
    NotConnected,
    Lost,
    /// The start revision was compacted while the watcher was disconnected. The watch resumes at the compact revision.
    Compacted,
    /// The server cancelled the watch permanently.
    Final,
}

impl Watcher<'_> {
    async fn run(mut self) {
        loop {
            match self.stream().await {
                Ending::NotConnected | Ending::Compacted => {}
                Ending::Lost => self.watch.record(WatchStep::Lost, None),
                Ending::Final => return,
            }
            sleep(PAUSE).await;
        }
    }

    async fn stream(&mut self) -> Ending {
        let endpoint = endpoint(self.watch.connection.member);
        let Ok(Ok(channel)) = timeout(CONNECT_TIME_MAX, endpoint.connect()).await else {
            return Ending::NotConnected;
        };
        self.watch.record(WatchStep::Asked(self.watch.request.clone()), None);
        let (requests, receiver) = mpsc::channel(4);
        let create = RequestUnion::CreateRequest(messages::watch(&self.watch.request));
        requests.try_send(message(create)).expect("a new channel has room");
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut request = Request::new(ReceiverStream::new(receiver));
        if let Some(token) = &self.access.token {
            let token = token.parse().expect("a token is ASCII");
            request.metadata_mut().insert("token", token);
        }
        let opening = client.watch(request);
        match timeout(SILENCE_MAX, opening).await {
            Ok(Ok(responses)) => self.read(responses.into_inner(), &requests).await,
            _ => Ending::Lost,
        }
    }

    async fn read(
        &mut self,
        mut responses: Streaming<pb::WatchResponse>,
        requests: &mpsc::Sender<pb::WatchRequest>,
    ) -> Ending {
        let mut silent = Duration::ZERO;
        loop {
            match timeout(PROGRESS_INTERVAL, responses.message()).await {
                Ok(Ok(Some(response))) => {
                    silent = Duration::ZERO;
                    if let Some(ending) = self.take(response) {
                        return ending;
                    }
                }
                Ok(_) => return Ending::Lost,
                Err(_) if silent >= SILENCE_MAX => return Ending::Lost,
                Err(_) => {
                    silent += PROGRESS_INTERVAL;
                    // Ignore a send error: if the queue is full, it already holds a progress request.
                    let _ = requests.try_send(message(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
                }
            }
        }
    }

    /// Records `response`, and returns the ending if it cancels the watch.
    fn take(&mut self, response: pb::WatchResponse) -> Option<Ending> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let compact_revision = response.compact_revision;
        let is_canceled = response.canceled || compact_revision != 0;
        let step = if is_canceled {
            WatchStep::Canceled {
                revision,
                compact_revision,
                reason: response.cancel_reason,
            }
        } else if response.created {
            WatchStep::Created { revision }
        } else if response.events.is_empty() && !response.fragment {
            WatchStep::Progress { revision }
        } else {
            WatchStep::Events {
                revision,
                events: response.events.iter().map(messages::event).collect(),
                fragment: response.fragment,
            }
        };
        self.watch.record(step, None);
        if self.after_compaction == AfterCompaction::Resume && compact_revision > self.watch.request.start_revision {
            self.watch.request.start_revision = compact_revision;
            return Some(Ending::Compacted);
        }
        is_canceled.then_some(Ending::Final)
    }
}

fn message(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}
