//! Records a watch on one member, exactly as the server sends it.
//!
//! It uses gRPC directly, because the client library drops invalid responses that the checkers need to see. When the
//! stream breaks, the watch resumes after the last complete revision, under the same watcher number.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use dipper_client::etcdserverpb as pb;
use pb::{watch_client::WatchClient, watch_request::RequestUnion};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

use super::{client::endpoint, clock::Clock, load::Records};
use checkers::history::{Record, Watch, WatchRequest, WatchStep};

const CONNECT_TIME_MAX: Duration = Duration::from_millis(500);
/// Maximum time without any response, even to progress requests, before a stream is considered lost.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

pub struct Watcher {
    pub number: u32,
    pub member: usize,
    pub starts: Arc<AtomicU32>,
    pub request: WatchRequest,
    /// The auth token, if authentication is enabled.
    pub token: Option<String>,
    pub clock: Clock,
    pub records: Records,
    /// The revision up to which all events were received. The final phase of a run waits for this value to catch up.
    pub seen: Rc<Cell<i64>>,
    /// Whether the watch was requested and is neither lost nor cancelled.
    pub is_open: bool,
    /// Whether the watch resumes after a compaction cancels it. Other members' watchers supply the skipped revisions.
    pub survives_compactions: bool,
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

impl Watcher {
    /// Watches until the task is dropped or the server cancels the watch permanently.
    pub async fn run(mut self) {
        loop {
            match self.stream().await {
                Ending::NotConnected => {}
                Ending::Lost => self.lose(),
                Ending::Compacted => self.is_open = false,
                Ending::Final => {
                    self.is_open = false;
                    return;
                }
            }
            sleep(PAUSE).await;
        }
    }

    fn lose(&mut self) {
        self.is_open = false;
        self.note(WatchStep::Lost);
    }

    fn note(&self, step: WatchStep) {
        self.records.borrow_mut().push(Record::Watch(Watch {
            watcher: self.number,
            member: self.member as u32,
            incarnation: self.starts.load(Ordering::SeqCst),
            at: self.clock.now(),
            step,
        }));
    }

    async fn stream(&mut self) -> Ending {
        let endpoint = endpoint(self.member);
        let Ok(Ok(channel)) = timeout(CONNECT_TIME_MAX, endpoint.connect()).await else {
            return Ending::NotConnected;
        };
        self.note(WatchStep::Asked(self.request.clone()));
        self.is_open = true;
        let (requests, receiver) = mpsc::channel(4);
        let create = RequestUnion::CreateRequest(messages::watch(&self.request));
        requests.try_send(message(create)).expect("a new channel has room");
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut request = Request::new(ReceiverStream::new(receiver));
        if let Some(token) = &self.token {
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

    fn take(&mut self, response: pb::WatchResponse) -> Option<Ending> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.canceled || response.compact_revision != 0 {
            self.note(WatchStep::Canceled {
                revision,
                compact_revision: response.compact_revision,
                reason: response.cancel_reason,
            });
            if self.survives_compactions && response.compact_revision > self.request.start_revision {
                self.request.start_revision = response.compact_revision;
                return Some(Ending::Compacted);
            }
            return Some(Ending::Final);
        }
        if response.created {
            self.note(WatchStep::Created { revision });
            if self.request.start_revision == 0 {
                // Replace `start_revision` 0 with an explicit revision, so that a resumed stream does not skip events.
                self.request.start_revision = revision + 1;
            }
            return None;
        }
        if response.events.is_empty() && !response.fragment {
            self.note(WatchStep::Progress { revision });
            self.saw(revision);
            return None;
        }
        let last = response
            .events
            .last()
            .and_then(|event| event.kv.as_ref())
            .map_or(0, |kv| kv.mod_revision);
        let is_whole = !response.fragment;
        self.note(WatchStep::Events {
            revision,
            events: response.events.iter().map(messages::event).collect(),
            fragment: response.fragment,
        });
        if is_whole {
            self.saw(last);
        }
        None
    }

    fn saw(&mut self, revision: i64) {
        let seen = self.seen.get().max(revision);
        self.seen.set(seen);
        self.request.start_revision = self.request.start_revision.max(seen + 1);
    }
}

/// Records the watch as lost, so that the checkers do not report later events as missing.
impl Drop for Watcher {
    fn drop(&mut self) {
        if self.is_open {
            self.lose();
        }
    }
}

fn message(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}
