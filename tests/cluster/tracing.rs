//! OpenTelemetry tracing. For a traced request, the collector receives spans from every member. Untraced requests
//! produce no spans.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind},
};
use proto::etcdserverpb::{DeleteRangeRequest, kv_client::KvClient, watch_client::WatchClient};
use testkit::{
    Cluster, Kind,
    ports::Port,
    request,
    rpc::{block_on, runtime},
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{
    Request, Response, Status,
    transport::{Endpoint, Server},
};

/// Timeout for spans to arrive. They are exported every 5 s.
const WITHIN: Duration = Duration::from_secs(20);
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

/// Collects spans with their services, as `NAMESPACE/NAME`.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut spans = self.0.lock().unwrap();
        for resource in request.into_inner().resource_spans {
            let attributes = resource.resource.unwrap().attributes;
            let service = ["service.namespace", "service.name"]
                .map(|name| text(&attributes, name))
                .join("/");
            let scopes = resource.scope_spans.into_iter().flat_map(|scope| scope.spans);
            spans.extend(scopes.map(|span| (service.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn start() -> (Self, SocketAddr) {
        let collector = Self::default();
        let service = TraceServiceServer::new(collector.clone());
        let listener = block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        runtime().spawn(
            Server::builder()
                .add_service(service)
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        (collector, address)
    }

    /// Waits until the collected spans satisfy `enough`, and returns them.
    fn until(&self, enough: impl Fn(&[(String, Span)]) -> bool) -> Vec<(String, Span)> {
        let deadline = Instant::now() + WITHIN;
        loop {
            let spans = self.0.lock().unwrap().clone();
            if enough(&spans) {
                return spans;
            }
            let names: Vec<_> = spans.iter().map(|(_, span)| &span.name).collect();
            assert!(Instant::now() < deadline, "not all spans came: {names:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn value(attributes: &[KeyValue], name: &str) -> Option<Value> {
    let found = attributes.iter().find(|attribute| attribute.key == name)?;
    found.value.clone()?.value
}

fn text(attributes: &[KeyValue], name: &str) -> String {
    match value(attributes, name) {
        Some(Value::StringValue(text)) => text,
        other => panic!("{name} is {other:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Wraps `message` in a request with a sampled `traceparent` header.
fn traced<T>(message: T) -> Request<T> {
    request::with_metadata(message, "traceparent", &format!("00-{TRACE}-{PARENT}-01"))
}

/// Starts three members whose environment sets a namespace, and a service name that the flag's default overrides.
fn start_in_namespace(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(3, flags);
    for member in 0..3 {
        let attributes = "service.namespace=shop%2C%20EU,service.name=other".to_owned();
        let variables = &mut cluster.member_mut(member).variables;
        variables.push(("OTEL_RESOURCE_ATTRIBUTES".to_owned(), attributes));
    }
    cluster.start_all();
    cluster
}

#[test]
fn put_is_traced_from_the_client_to_apply_on_every_member() {
    let (collector, address) = Collector::start();
    let flags = [
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address={address}"),
    ];
    let cluster = start_in_namespace(&flags);
    let leader = cluster.await_leader(Duration::from_secs(10));
    // Use a follower, so that the request is forwarded.
    let url = cluster.client_url((leader + 1) % 3).to_owned();
    let put = |key: &str| request::put(key, "");
    block_on(async {
        let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
        let mut kv = KvClient::new(channel.clone());
        kv.put(put("unasked")).await.unwrap();
        kv.put(traced(put("asked"))).await.unwrap();
        let range = request::get("asked");
        kv.range(traced(range)).await.unwrap();
        kv.delete_range(traced(DeleteRangeRequest::default()))
            .await
            .unwrap_err();
        let watch = request::create_watch(request::watch("asked"));
        let mut watches = WatchClient::new(channel);
        let requests = tokio_stream::once(watch);
        watches
            .watch(traced(requests))
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap();
    });
    let named = |spans: &[(String, Span)], name: &str| spans.iter().filter(|(_, span)| span.name == name).count();
    let spans = collector.until(|spans| named(spans, "apply") == 3 && named(spans, "etcdserverpb.Watch/Watch") == 1);

    let (services, traces): (BTreeSet<_>, BTreeSet<_>) = spans
        .iter()
        .map(|(service, span)| (service.as_str(), hex(&span.trace_id)))
        .unzip();
    assert_eq!(
        (services, traces),
        (["shop, EU/etcd"].into(), [TRACE.to_owned()].into())
    );
    let one = |name: &str| {
        &spans
            .iter()
            .find(|(_, span)| span.name == name)
            .unwrap_or_else(|| panic!("no {name}"))
            .1
    };
    for (call, step) in [
        ("etcdserverpb.KV/Put", "put"),
        ("etcdserverpb.KV/Range", "range"),
        ("etcdserverpb.Watch/Watch", "watch"),
    ] {
        assert_eq!(hex(&one(call).parent_span_id), PARENT, "{call}");
        assert_eq!(one(call).kind(), SpanKind::Server);
        assert_eq!(one(step).parent_span_id, one(call).span_id, "{step}");
    }
    for (call, status) in [
        ("etcdserverpb.KV/Put", "OK"),
        ("etcdserverpb.KV/DeleteRange", "INVALID_ARGUMENT"),
    ] {
        let names = ["rpc.system.name", "rpc.method", "rpc.response.status_code"];
        assert_eq!(
            names.map(|name| text(&one(call).attributes, name)),
            ["grpc", call, status]
        );
    }
    let put = one("put");
    assert_eq!(text(&put.attributes, "key"), "asked");
    let events: Vec<_> = put.events.iter().map(|event| event.name.as_str()).collect();
    assert_eq!(events, ["Send raft proposal", "Receive raft result"]);

    // Group the put's child spans by member.
    let mut members = BTreeMap::<_, Vec<_>>::new();
    for (_, span) in spans.iter().filter(|(_, span)| span.parent_span_id == put.span_id) {
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano, "{span:?}");
        members
            .entry(text(&span.attributes, "member"))
            .or_default()
            .push(span.name.as_str());
    }
    assert_eq!(members.len(), 3, "{members:?}");
    let phases = |phases: &mut Vec<&str>| phases.sort_unstable();
    members.values_mut().for_each(phases);
    let all = ["answer", "apply", "log_sync", "queue", "quorum"];
    let behind = ["apply", "log_sync", "quorum"];
    assert_eq!(
        members.values().filter(|names| **names == all).count(),
        1,
        "{members:?}"
    );
    assert_eq!(
        members.values().filter(|names| **names == behind).count(),
        2,
        "{members:?}"
    );
}

#[test]
fn unreachable_collector_is_logged_and_blocks_no_request() {
    let closed = Port::reserve();
    let address = format!("127.0.0.1:{}", closed.number());
    let flags = [
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address={address}"),
        "--distributed-tracing-sampling-rate=1000000",
    ];
    let mut cluster = Cluster::start(Kind::Dipper, 1, &flags);
    let url = cluster.client_url(0).to_owned();
    let began = Instant::now();
    let output_text = loop {
        let rpc = testkit::rpc::Rpc::connect(&url);
        rpc.put(b"k", b"v").unwrap();
        let output_text = cluster.member(0).log_text();
        if output_text.contains("cannot export traces") {
            break output_text;
        }
        assert!(began.elapsed() < WITHIN, "{output_text}");
        std::thread::sleep(Duration::from_millis(50));
    };
    assert!(output_text.contains(&address), "{output_text}");
    assert!(cluster.stop(0, Duration::from_secs(10)).success());
}
