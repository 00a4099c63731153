//! Tests the Watch behaviour that etcd's clients rely on. To prove that a response is not sent, a test checks which
//! response comes next on the stream, instead of waiting for a timeout.

use crate::fake::{CLUSTER, OWN, Served, TERM, limits, refusal, row};
use api::{member::Limits, rpc::Rpc};
use proto::{
    Error, ReplicatedTxn,
    etcdserverpb::{
        AlarmType, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        alarm_request::AlarmAction, watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::{Event, event::EventType},
    node::{Command, MoveStep, PrefixMove, Transfer, command::Op, move_step::Step},
};
use std::{sync::atomic::Ordering, time::Duration};
use testkit::request::{self, IntoOp, WatchExt};
use tokio::sync::mpsc;
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, Endpoint},
};

struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(served: &Served) -> Self {
        Self::try_open(served, false).await.unwrap()
    }

    /// Opens a stream as the library with the user agent `agent`.
    async fn open_as(served: &Served, agent: &str) -> Self {
        let endpoint = Endpoint::try_from(format!("http://{}", served.address)).unwrap();
        let channel = endpoint.user_agent(agent).unwrap().connect_lazy();
        // etcd's Go client sends this header, unless `etcd grpc-proxy` has replaced its interceptor.
        let version = agent
            .starts_with("kube-apiserver")
            .then_some(("client-api-version", "3.7"));
        Self::open_on(channel, version).await.unwrap()
    }

    async fn try_open(served: &Served, require_leader: bool) -> Result<Self, Status> {
        Self::open_on(served.channel.clone(), require_leader.then_some(("hasleader", "true"))).await
    }

    async fn open_on(channel: Channel, header: Option<(&'static str, &str)>) -> Result<Self, Status> {
        let (requests, receive) = mpsc::channel(16);
        let mut request = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(receive));
        if let Some((name, value)) = header {
            request.metadata_mut().insert(name, value.parse().unwrap());
        }
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await?.into_inner();
        Ok(Self { requests, responses })
    }

    async fn send(&self, union: RequestUnion) {
        self.requests
            .send(WatchRequest {
                request_union: Some(union),
            })
            .await
            .unwrap();
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
    }

    async fn ask_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    }

    async fn next(&mut self) -> WatchResponse {
        let message = tokio::time::timeout(Duration::from_secs(20), self.responses.message()).await;
        let response = message.expect("a response within 20 s").unwrap().unwrap();
        let header = response.header.unwrap();
        assert_eq!(
            (header.cluster_id, header.member_id, header.raft_term),
            (CLUSTER, OWN, TERM)
        );
        response
    }
}

fn put(served: &Served, key: &str, value: &str) -> i64 {
    served
        .fake
        .apply(Command::from(Op::Put(request::put(key, value))))
        .unwrap();
    revision(served)
}

fn delete(served: &Served, key: &str) -> i64 {
    served
        .fake
        .apply(Command::from(Op::DeleteRange(request::delete(key))))
        .unwrap();
    revision(served)
}

fn put_many(served: &Served, keys: &[&str], value_bytes: usize) {
    let put = |key: &&str| request::put(key, vec![7; value_bytes]);
    let success = keys.iter().map(|key| put(key).into_op()).collect();
    let op = Some(Op::Txn(ReplicatedTxn::new(request::txn(success)).unwrap()));
    served
        .fake
        .apply(Command {
            op,
            ..Command::default()
        })
        .unwrap();
}

fn compact(served: &Served, revision: i64) {
    let compact = request::compact(revision);
    served.fake.apply(Command::from(Op::Compact(compact))).unwrap();
}

fn revision(served: &Served) -> i64 {
    api::member::Member::view(&*served.fake).revision()
}

fn header_revision(response: &WatchResponse) -> i64 {
    response.header.unwrap().revision
}

fn summary(event: &Event) -> (EventType, &[u8], i64) {
    let kv = event.kv.as_ref().unwrap();
    (event.r#type(), &kv.key[..], kv.mod_revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_events_arrive_after_created_response_and_include_prev_kv() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    put(&served, "a", "0");
    let created = stream.create(request::watch("a").prev_kv()).await;
    assert_eq!(
        (created.watch_id, header_revision(&created), created.canceled),
        (0, 2, false)
    );
    put(&served, "b", "not watched");
    put(&served, "a", "1");
    let response = stream.next().await;
    assert_eq!(
        (response.watch_id, header_revision(&response), response.created),
        (0, 4, false)
    );
    assert_eq!(summary(&response.events[0]), (EventType::Put, &b"a"[..], 4));
    assert_eq!(&response.events[0].prev_kv.as_ref().unwrap().value[..], b"0");
    delete(&served, "a");
    let event = stream.next().await.events.remove(0);
    assert_eq!(summary(&event), (EventType::Delete, &b"a"[..], 5));
    let kv = event.kv.unwrap();
    assert_eq!((kv.create_revision, kv.version, kv.value.len()), (0, 0, 0));
    assert_eq!(&event.prev_kv.unwrap().value[..], b"1");
    put(&served, "a", "2");
    assert_eq!(stream.next().await.events[0].prev_kv, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_one_revision_arrive_in_one_response_in_order() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch_all()).await;
    put_many(&served, &["c", "a", "b"], 1);
    let response = stream.next().await;
    let events: Vec<_> = response.events.iter().map(summary).collect();
    assert_eq!(
        events,
        [
            (EventType::Put, &b"c"[..], 2),
            (EventType::Put, &b"a"[..], 2),
            (EventType::Put, &b"b"[..], 2)
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_gets_no_response_for_events_that_its_filter_excludes() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream
        .create(WatchCreateRequest {
            filters: vec![0],
            ..request::watch_all()
        })
        .await;
    stream
        .create(WatchCreateRequest {
            filters: vec![1],
            ..request::watch_all()
        })
        .await;
    put(&served, "a", "1");
    assert_eq!(stream.next().await.watch_id, 1);
    delete(&served, "a");
    let response = stream.next().await;
    assert_eq!(
        (response.watch_id, summary(&response.events[0])),
        (0, (EventType::Delete, &b"a"[..], 3))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ids_are_assigned_and_invalid_watches_rejected() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    let with = |watch_id| request::watch("a").watch_id(watch_id);
    assert_eq!(stream.create(with(1)).await.watch_id, 1);
    assert_eq!(stream.create(with(0)).await.watch_id, 0);
    assert_eq!(stream.create(with(0)).await.watch_id, 2);
    let refused = |response: WatchResponse| {
        assert!(response.created && response.canceled);
        assert_eq!((response.watch_id, response.compact_revision), (-1, 0));
        response.cancel_reason
    };
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(refused(stream.create(with(1)).await), duplicate);
    let empty = request::watch_range("b", "a");
    assert_eq!(refused(stream.create(empty).await), "mvcc: watcher range is empty");
    let past = request::watch("b").start_revision(-1);
    assert_eq!(refused(stream.create(past).await), Error::Compacted.text());

    // Cancelling an unknown ID gets no response, so the next response is for the second cancel request.
    stream.cancel(77).await;
    stream.cancel(1).await;
    let canceled = stream.next().await;
    assert!(canceled.canceled && !canceled.created && canceled.cancel_reason.is_empty());
    assert_eq!((canceled.watch_id, header_revision(&canceled)), (1, 1));
    put(&served, "a", "1");
    assert_eq!(
        [stream.next().await.watch_id, stream.next().await.watch_id]
            .iter()
            .sum::<i64>(),
        2
    );
    assert_eq!(stream.create(with(1)).await.watch_id, 1);
    assert_eq!(served.fake_watches(), 3);
    drop(stream);
    served.wait_for_watches(0).await;
}

impl Served {
    fn fake_watches(&self) -> usize {
        api::member::Member::watchers(&*self.fake).watches()
    }

    async fn wait_for_watches(&self, count: usize) {
        let wait = async {
            while self.fake_watches() != count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait)
            .await
            .expect("watches close with their stream");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_treats_empty_key_as_smallest_key() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch_range("", "\0")).await;
    put(&served, "anything", "1");
    assert_eq!(summary(&stream.next().await.events[0]).1, b"anything");
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_start_revision_cancels_the_watch_but_not_the_stream() {
    let served = Served::start();
    for i in 0..4 {
        put(&served, "a", &i.to_string());
    }
    let deleted = delete(&served, "a");
    put(&served, "b", "1");
    compact(&served, deleted);
    let mut stream = Stream::open(&served).await;
    let from = |start_revision| request::watch("a").start_revision(start_revision).prev_kv();
    let created = stream.create(from(deleted - 1)).await;
    assert_eq!(
        (created.watch_id, created.canceled, created.compact_revision),
        (0, false, 0)
    );
    let canceled = stream.next().await;
    assert_eq!(
        (canceled.watch_id, canceled.created, canceled.canceled),
        (0, false, true)
    );
    assert_eq!((canceled.compact_revision, header_revision(&canceled)), (deleted, 0));
    assert_eq!(canceled.cancel_reason, "");
    // A delete at the compact revision itself is still delivered, without its previous value.
    assert_eq!(stream.create(from(deleted)).await.watch_id, 1);
    let event = stream.next().await.events.remove(0);
    assert_eq!(
        (summary(&event), event.prev_kv.as_ref()),
        ((EventType::Delete, &b"a"[..], deleted), None)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_starting_at_a_future_revision_gets_no_earlier_events() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    let created = stream.create(request::watch("a").start_revision(4)).await;
    assert_eq!((created.canceled, header_revision(&created)), (false, 1));
    stream.ask_progress().await;
    for _ in 0..3 {
        put(&served, "a", "x");
    }
    let response = stream.next().await;
    assert_eq!((response.watch_id, summary(&response.events[0]).2), (0, 4));
    // The progress requested at revision 1 is sent only once the watch has reached its start revision.
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert!(header_revision(&progress) >= 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_response_follows_all_earlier_events() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    // A stream without watches gets no progress response.
    stream.ask_progress().await;
    stream.create(request::watch_all()).await;
    stream.ask_progress().await;
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, header_revision(&progress)), (-1, 1));
    for i in 0..50 {
        let revision = put(&served, "a", &i.to_string());
        stream.ask_progress().await;
        assert_eq!(summary(&stream.next().await.events[0]).2, revision);
        let progress = stream.next().await;
        assert_eq!((progress.watch_id, header_revision(&progress)), (-1, revision));
    }
    // The write is published but the watch index is not notified yet, so progress must wait.
    served.fake.silent.store(true, Ordering::SeqCst);
    let revision = put(&served, "a", "silent");
    stream.ask_progress().await;
    stream.cancel(77).await;
    let created = stream.create(request::watch("other")).await;
    assert_eq!((created.watch_id, header_revision(&created)), (1, revision));
    served.fake.tell();
    assert_eq!(summary(&stream.next().await.events[0]).2, revision);
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, header_revision(&progress)), (-1, revision));
}

fn close_prefix(served: &Served, prefix: &'static str) {
    let step = Some(Step::Close(PrefixMove {
        id: 1,
        prefixes: vec![prefix.into()],
        ..PrefixMove::default()
    }));
    let close = Command::from(Op::MoveStep(MoveStep { step }));
    served.fake.apply(close).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_moved_keys_ends_in_a_form_that_its_library_reports() {
    const NODE: &str = "grpc-node-js/1.14.7";
    for (agent, is_compacted) in [
        ("grpc-python/1.86.1 grpc-c/59.0.0", true),
        ("unknown", true),
        ("grpc-go/1.82.1", true),
        ("kube-apiserver grpc-go/1.82.1", false),
        ("grpc-java-netty/1.82.0", false),
        ("dipper-client/0.6.0", false),
        (NODE, false),
    ] {
        let served = Served::start();
        let closed_at = put(&served, "moved", "1");
        let mut stream = Stream::open_as(&served, agent).await;
        stream.create(request::watch("moved")).await;
        close_prefix(&served, "moved");
        put(&served, "not watched", "1");
        let of_open = stream.next().await;
        let created = stream.create(request::watch("moved")).await;
        assert!(header_revision(&created) <= closed_at, "{agent}: {created:?}");
        assert_eq!(created.canceled, !is_compacted, "{agent}");
        let of_new = if is_compacted { stream.next().await } else { created };
        for response in [of_open, of_new] {
            let has_reason = response.canceled && response.cancel_reason.contains("are moving");
            assert!(
                has_reason && header_revision(&response) <= closed_at,
                "{agent}: {response:?}"
            );
            assert_eq!(
                response.compact_revision,
                if is_compacted { closed_at + 1 } else { 0 },
                "{agent}"
            );
        }
        if agent == NODE {
            assert_eq!(refusal(stream.responses.message().await).0, Code::FailedPrecondition);
        } else {
            assert!(!stream.create(request::watch("other")).await.canceled, "{agent}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_cluster_ends_its_watches_after_a_delay_and_their_last_events() {
    let served = Served::start();
    let move_id = proto::move_alarm::id(7, 0);
    let apply = |op| drop(served.fake.apply(Command::from(op)).unwrap());
    let mut idle = Stream::open_as(&served, "kube-apiserver grpc-go/1.82.1").await;
    let mut python = Stream::open_as(&served, "grpc-python/1.86.1").await;
    idle.create(request::watch("idle")).await;
    let last = put(&served, "key", "1");
    let step = Some(Step::Announce(Transfer {
        move_id,
        other_endpoints: "http://new:2379".to_owned(),
        ..Transfer::default()
    }));
    apply(Op::MoveStep(MoveStep { step }));
    let closed = std::time::Instant::now();
    apply(Op::Alarm(request::alarm(
        AlarmAction::Activate,
        move_id,
        AlarmType::Corrupt,
    )));
    let from_last = WatchCreateRequest {
        start_revision: last,
        ..request::watch("key")
    };
    python.create(from_last.clone()).await;
    assert_eq!(python.next().await.events.len(), 1);

    let ended = idle.next().await;
    assert!(closed.elapsed() >= Duration::from_secs(10));
    assert!(
        ended.canceled && ended.cancel_reason.ends_with("http://new:2379"),
        "{ended:?}"
    );
    assert_eq!((header_revision(&ended), ended.compact_revision), (last, 0));
    assert_eq!(python.next().await.compact_revision, last + 1);
    // The stream has already waited, but a new watch still gets its events.
    idle.create(from_last).await;
    assert_eq!(idle.next().await.events.len(), 1);
    assert!(idle.next().await.canceled);
}

/// etcd's Go client can panic at a stream-wide notification that follows such a cancellation.
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_reported_per_watch_after_the_member_has_canceled_one() {
    let served = Served::start();
    let mut stream = Stream::open_as(&served, "kube-apiserver grpc-go/1.82.1").await;
    for key in ["moved", "a", "b"] {
        stream.create(request::watch(key)).await;
    }
    close_prefix(&served, "moved");
    let revision = put(&served, "not watched", "1");
    stream.ask_progress().await;
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.watch_id == 0, "{canceled:?}");
    let mut reported = [stream.next().await, stream.next().await].map(|progress| {
        assert!(progress.events.is_empty() && !progress.canceled, "{progress:?}");
        (progress.watch_id, header_revision(&progress))
    });
    reported.sort_unstable();
    assert_eq!(reported, [(1, revision), (2, revision)]);
    // No stream-wide notification comes before this response.
    stream.create(request::watch("c")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_up_progress_reports_new_revisions_without_overtaking_events() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("a").progress_notify()).await;
    stream.create(request::watch("no progress")).await;
    let (mut follow_ups, mut reported) = (0, 0);
    for _ in 0..100 {
        stream.ask_progress().await;
        let (mut is_answered, mut event) = (false, None);
        while !is_answered || event.is_some() {
            let response = stream.next().await;
            if let Some(received) = response.events.first() {
                assert_eq!(event.take(), Some(summary(received).2));
                continue;
            }
            let revision = header_revision(&response);
            assert!(event.is_none_or(|event| revision < event), "progress overtook an event");
            if response.watch_id == -1 {
                (is_answered, event) = (true, Some(put(&served, "a", "1")));
                put(&served, "not watched", "1");
            } else {
                assert!(response.watch_id == 0 && revision > reported, "{response:?}");
                follow_ups += 1;
            }
            reported = revision;
        }
        tokio::time::sleep(2 * api::limits::FOLLOW_UP_EVERY).await;
    }
    assert!(follow_ups > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watch_gets_periodic_progress_notifications_only_if_it_requested_them() {
    let served = Served::with(
        Limits {
            progress_interval: Duration::from_millis(100),
            ..limits()
        },
        1 << 20,
    );
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("a")).await;
    stream.create(request::watch("b").progress_notify()).await;
    stream
        .create(request::watch("c").progress_notify().start_revision(1000))
        .await;
    let revision = put(&served, "not watched", "1");
    for _ in 0..3 {
        let progress = stream.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (1, 0));
        assert!((1..=revision).contains(&header_revision(&progress)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_from_disk_are_large_but_fit_the_default_message_limit() {
    for (pods, first_page) in [(20, 21..=21), (25, 26..=26), (40, 26..=27)] {
        let served = Served::with(limits(), 1 << 10);
        put_many(&served, &["largest"], 3 << 19);
        put_many(&served, &["pod"], 15_000);
        (0..pods).for_each(|_| put_many(&served, &["pod"], 15_000));
        put_many(&served, &["largest"], 3 << 19);
        let mut stream = Stream::open(&served).await;
        stream.create(request::watch_all().start_revision(4).prev_kv()).await;
        let page = stream.next().await;
        assert!(first_page.contains(&page.events.len()), "{} events", page.events.len());
        assert!(prost::Message::encoded_len(&page) < 4 << 20);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_revisions_are_fragmented_only_on_request() {
    let served = Served::with(
        Limits {
            max_request_bytes: 1 << 20,
            ..limits()
        },
        64 << 20,
    );
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch_all().fragment()).await;
    stream.create(request::watch_all()).await;
    let keys: Vec<String> = (0..40).map(|i| format!("k{i:02}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    put_many(&served, &keys, 100 << 10);
    let mut got = [Vec::new(), Vec::new()];
    let mut pieces = 0;
    while got.iter().any(|events| events.len() < 40) {
        let response = stream.next().await;
        let id = response.watch_id as usize;
        assert_eq!(header_revision(&response), 2);
        pieces += usize::from(id == 0);
        got[id].extend(response.events);
        assert_eq!(response.fragment, id == 0 && got[0].len() < 40);
        // Fragments are contiguous: the other watch gets no response between the first and the last.
        assert!(!response.fragment || got[1].is_empty() || got[1].len() == 40);
    }
    assert!(pieces >= 3, "{pieces}");
    assert_eq!(got[0], got[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_loss_fails_both_new_and_existing_watch_streams_that_require_a_leader() {
    let served = Served::start();
    let mut stream = Stream::try_open(&served, true).await.unwrap();
    let mut tolerant = Stream::open(&served).await;
    stream.create(request::watch("a")).await;
    served.fake.leader.send_replace(0);
    let refused = Stream::try_open(&served, true).await.map(|_| ());
    assert_eq!(refusal(refused), row(&Error::NoLeader));
    assert_eq!(refusal(stream.responses.message().await), row(&Error::NoLeader));
    tolerant.create(request::watch("a")).await;
    put(&served, "a", "1");
    assert_eq!(tolerant.next().await.events.len(), 1);
    assert_eq!(served.counters.handled(Rpc::Watch, Code::Unavailable), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_watches_with_progress_notify_learn_where_to_resume_before_their_stream_ends() {
    let watch = |key| WatchCreateRequest {
        progress_notify: true,
        ..request::watch(key)
    };
    for reason in [Error::Stopped, Error::NoLeader] {
        let served = Served::start();
        let mut stream = Stream::try_open(&served, true).await.unwrap();
        let never_changed = stream.create(watch("never")).await.watch_id;
        let changed_once = stream.create(watch("once")).await.watch_id;
        // These two get no notification. Some clients would repeat the last event, or start too early.
        stream.create(watch("last")).await;
        let future = WatchCreateRequest {
            start_revision: 100,
            ..watch("never")
        };
        stream.create(future).await;
        for key in ["once", "last", "last"] {
            put(&served, key, "v");
            assert_eq!(stream.next().await.events.len(), 1);
        }
        // etcd's Go client would resume this one at the put that preceded it.
        let opened_last = stream.create(watch("last")).await.watch_id;
        match reason {
            Error::Stopped => served.fake.lifecycle.close(),
            _ => drop(served.fake.leader.send_replace(0)),
        }
        for watch_id in [never_changed, changed_once, opened_last] {
            let progress = stream.next().await;
            assert!(progress.events.is_empty() && !progress.canceled, "{progress:?}");
            assert_eq!((progress.watch_id, progress.header.unwrap().revision), (watch_id, 4));
        }
        assert_eq!(refusal(stream.responses.message().await), row(&reason));
    }
}

/// Go programs that read `Events[0]` panic on a response without events, and APISIX sleeps for 5 s.
#[tokio::test(flavor = "multi_thread")]
async fn plain_watch_gets_no_empty_response_unless_it_would_resume_at_a_compacted_revision() {
    // The watch of "never" resumes at revision 1, that of "once" at 3, and that of "last" at 5.
    for (compact_revision, notified) in [
        (None, &[][..]),
        (Some(2), &["never"]),
        (Some(3), &["never"]),
        (Some(4), &["never", "once"]),
    ] {
        let served = Served::start();
        let mut stream = Stream::open(&served).await;
        let keys = ["never", "once", "last"];
        for key in keys {
            stream.create(request::watch(key)).await;
        }
        for key in ["once", "last", "last"] {
            put(&served, key, "v");
            assert_eq!(stream.next().await.events.len(), 1);
        }
        stream.create(request::watch("last")).await;
        if let Some(revision) = compact_revision {
            compact(&served, revision);
        }
        served.fake.lifecycle.close();
        for key in notified {
            let progress = stream.next().await;
            assert!(progress.events.is_empty() && !progress.canceled, "{progress:?}");
            assert_eq!(
                (keys[progress.watch_id as usize], header_revision(&progress)),
                (*key, 4)
            );
        }
        assert_eq!(refusal(stream.responses.message().await), row(&Error::Stopped));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn final_progress_never_passes_an_unsent_event() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("large")).await;
    let behind = WatchCreateRequest {
        progress_notify: true,
        ..request::watch("behind")
    };
    let behind = stream.create(behind).await.watch_id;
    // The client reads nothing, so flow control stalls the stream.
    let value = "v".repeat(1 << 20);
    let mut unsent: Vec<i64> = (0..24).map(|_| put(&served, "large", &value)).collect();
    let before_behind = put(&served, "behind", "v") - 1;
    put(&served, "other", "v");
    served.fake.lifecycle.close();
    let mut progress = None;
    while let Ok(Some(response)) = stream.responses.message().await {
        let revision = response.header.unwrap().revision;
        if response.watch_id == behind {
            progress = Some((revision, response.events.len()));
        } else {
            unsent.drain(..response.events.len());
            assert!(revision < unsent[0], "{revision} passes {unsent:?}");
        }
    }
    assert_eq!(progress, Some((before_behind, 0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_when_the_member_stops() {
    let mut served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("a")).await;
    served.fake.lifecycle.close();
    assert_eq!(refusal(stream.responses.message().await), row(&Error::Stopped));
    drop(stream);
    served.stop(Duration::from_secs(20));
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_after_the_client_half_closes() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("a")).await;
    stream.requests = mpsc::channel(1).0;
    put(&served, "a", "1");
    assert_eq!(stream.next().await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_retries_history_read_when_blocking_pool_is_full() {
    let served = Served::with(limits(), 4096);
    for i in 0..3000 {
        put(&served, if i % 3 == 0 { "a" } else { "b" }, &"v".repeat(2400));
    }
    served.fake.refused_reads.store(3, Ordering::SeqCst);
    let mut stream = Stream::open(&served).await;
    stream.create(request::watch("a").start_revision(2)).await;
    let mut expected = 2;
    while expected <= 3001 {
        for event in stream.next().await.events {
            assert_eq!(summary(&event).2, expected);
            expected += 3;
        }
        if expected == 1502 {
            put(&served, "b", "while it catches up");
        }
    }
    assert!(served.fake.pool_reads.load(Ordering::SeqCst) > 1);
    let revision = put(&served, "a", "live");
    assert_eq!(summary(&stream.next().await.events[0]).2, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_of_a_watch_that_replays_history_are_never_ahead_of_its_events() {
    // Run once with the history in the event cache, and once with the history on disk.
    for served in [Served::start(), Served::with(limits(), 4096)] {
        let value = "v".repeat(20_000);
        let last = (0..180).map(|_| put(&served, "k", &value)).max().unwrap();
        let mut stream = Stream::open(&served).await;
        let from_the_start = request::watch("k").start_revision(1);
        stream.create(from_the_start).await;
        stream.ask_progress().await;
        let (mut revisions, mut responses) = (Vec::new(), 0);
        loop {
            let response = stream.next().await;
            let sent = response.events.last().map_or(last, |event| summary(event).2);
            assert_eq!(header_revision(&response), sent);
            // Clients resume after the header revision of an empty response, so an empty response must follow all
            // events.
            if response.events.is_empty() {
                break;
            }
            revisions.extend(response.events.iter().map(|event| summary(event).2));
            responses += 1;
        }
        assert_eq!(revisions, (2..=last).collect::<Vec<_>>());
        assert!(responses > 1, "the history fits into one response");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn header_revision_is_that_of_the_last_sent_event_when_a_synced_watch_falls_behind() {
    let served = Served::start();
    let first = put(&served, "k", "v");
    let mut stream = Stream::open(&served).await;
    let from_the_start = request::watch("k").start_revision(first);
    stream.create(from_the_start).await;
    assert_eq!(summary(&stream.next().await.events[0]).2, first);
    // Write more data than HTTP/2 flow control admits, so that the watch lags behind the store.
    let value = "v".repeat(100_000);
    let last = (0..100).map(|_| put(&served, "k", &value)).max().unwrap();
    let mut received = first;
    while received < last {
        let response = stream.next().await;
        received = summary(response.events.last().unwrap()).2;
        assert_eq!(header_revision(&response), received);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_reach_only_matching_watches_among_ten_thousand() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    for i in 0..10_000 {
        let request = match i % 3 {
            0 => request::watch(format!("key{i}")),
            1 => request::watch_range(format!("key{i}/"), format!("key{i}0")),
            _ => request::watch_range(format!("z{i}"), "\0"),
        };
        assert_eq!(stream.create(request).await.watch_id, i);
    }
    for (key, watch_id) in [
        ("key9/x", None),
        ("key9", Some(9)),
        ("key10/x", Some(10)),
        ("key9999", Some(9999)),
    ] {
        let revision = put(&served, key, "1");
        stream.ask_progress().await;
        if let Some(watch_id) = watch_id {
            assert_eq!(stream.next().await.watch_id, watch_id);
        }
        let progress = stream.next().await;
        assert_eq!((progress.watch_id, header_revision(&progress)), (-1, revision));
    }
    drop(stream);
    served.wait_for_watches(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watch_clients_lose_no_events_and_do_not_block_other_clients() {
    let served = Served::with(limits(), 1 << 20);
    let mut lazy = Vec::new();
    for _ in 0..2000 {
        let mut stream = Stream::open(&served).await;
        stream.create(request::watch_all()).await;
        lazy.push(stream);
    }
    for i in 0..2000 {
        put(&served, &format!("k{}", i % 10), &"v".repeat(4 << 10));
    }
    // Use a separate connection, because flow control also applies per connection.
    let mut other = served.share();
    other.channel = served.another_channel();
    let mut reader = Stream::open(&other).await;
    reader.create(request::watch_all().start_revision(2)).await;
    let mut seen = 1;
    while seen < 2001 {
        for event in reader.next().await.events {
            seen += 1;
            assert_eq!(summary(&event).2, seen);
        }
    }
    // The last stalled client starts reading and has missed nothing. The others disconnect.
    let mut last = lazy.pop().unwrap();
    drop(lazy);
    let mut seen = 1;
    while seen < 2001 {
        for event in last.next().await.events {
            seen += 1;
            assert_eq!(summary(&event).2, seen);
        }
    }
}

/// A small xorshift random number generator. Tests print its seed.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

/// Opens watches at random times while writes are in progress, with past, current and future start revisions. Each
/// watch must see exactly the events in its range at or after its start revision, in order. A progress notification
/// must never report a revision whose events are still unsent.
#[tokio::test(flavor = "multi_thread")]
async fn every_watch_receives_each_event_in_its_range_once_and_in_order() {
    for seed in 1..=6u64 {
        println!("seed {seed}");
        let served = Served::with(limits(), if seed % 2 == 0 { 3000 } else { 1 << 20 });
        let mut rng = XorShift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut stream = Stream::open(&served).await;
        let mut watches: Vec<(WatchCreateRequest, i64, Vec<i64>)> = Vec::new();
        let mut log: Vec<(i64, String)> = Vec::new();
        let mut pending_created = std::collections::VecDeque::new();
        for _ in 0..400 {
            match rng.below(10) {
                0 | 1 => {
                    let key = format!("{}", rng.below(4));
                    let range_end = [String::new(), "\0".to_owned(), "3".to_owned()][rng.below(3) as usize].clone();
                    let start = [0, 2, revision(&served) / 2 + 1, revision(&served) + 9][rng.below(4) as usize];
                    let request = request::watch_range(&key, range_end).start_revision(start);
                    pending_created.push_back(request.clone());
                    stream.send(RequestUnion::CreateRequest(request)).await;
                    let response = loop {
                        let response = stream.next().await;
                        if response.created {
                            break response;
                        }
                        note(&response, &mut watches);
                    };
                    let request = pending_created.pop_front().unwrap();
                    let from = if start == 0 {
                        header_revision(&response) + 1
                    } else {
                        start
                    };
                    if response.canceled {
                        assert_eq!(response.cancel_reason, "mvcc: watcher range is empty");
                    } else {
                        assert_eq!(response.watch_id, watches.len() as i64);
                        watches.push((request, from, Vec::new()));
                    }
                }
                2 => stream.ask_progress().await,
                _ => {
                    let key = format!("{}", rng.below(5));
                    log.push((put(&served, &key, &"v".repeat(rng.below(200) as usize)), key));
                }
            }
        }
        // Write past every start revision. A progress response then marks the end.
        for _ in 0..12 {
            log.push((put(&served, "9", "end"), "9".to_owned()));
        }
        let last = revision(&served);
        stream.create_tail(&mut watches).await;
        stream.ask_progress().await;
        loop {
            let response = stream.next().await;
            if response.watch_id == -1 && header_revision(&response) >= last {
                break;
            }
            note(&response, &mut watches);
        }
        for (request, from, seen) in &watches {
            let range = proto::KeyRange::new(request.key.clone(), request.range_end.clone());
            let expected: Vec<i64> = log
                .iter()
                .filter(|(revision, key)| revision >= from && range.contains(key.as_bytes()))
                .map(|(revision, _)| *revision)
                .collect();
            assert_eq!(*seen, expected, "{request:?}");
        }
    }
}

fn note(response: &WatchResponse, watches: &mut [(WatchCreateRequest, i64, Vec<i64>)]) {
    if response.watch_id == -1 {
        return;
    }
    let (_, _, seen) = &mut watches[response.watch_id as usize];
    for event in &response.events {
        seen.push(summary(event).2);
        assert!(summary(event).2 <= header_revision(response));
    }
}

impl Stream {
    /// Adds one more watch, because a stream without watches does not respond to progress requests.
    async fn create_tail(&mut self, watches: &mut Vec<(WatchCreateRequest, i64, Vec<i64>)>) {
        self.send(RequestUnion::CreateRequest(request::watch("tail"))).await;
        loop {
            let response = self.next().await;
            if response.created {
                watches.push((request::watch("tail"), header_revision(&response) + 1, Vec::new()));
                return;
            }
            note(&response, watches);
        }
    }
}
