//! Distributed tracing over OTLP, which shows where a request spent its time. Span names, flags and sampling match
//! etcd's. The parent span comes from the W3C `traceparent` header.
//!
//! ```text
//!   etcdserverpb.KV/Put ............................................   the RPC, on the member that received it
//!     put ......................................................       the operation
//!       queue .....                                                    until the log write begins
//!                  log_sync ......  quorum ...........  apply ...      on every member, from the apply thread
//!                                                                answer
//! ```
//! A command carries its span context through the Raft log, so every member can report its own phases. Without
//! `--enable-distributed-tracing`, the only cost is checking an `Option`.
//!
//! The span names and attributes of individual operations are in `attributes`.

mod attributes;

pub use attributes::{of_range, of_range_stream, of_renewal, of_watch, of_write};
use host::MemberId;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use opentelemetry::{
    Context, KeyValue,
    propagation::{Extractor, TextMapPropagator},
    trace::{
        Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags, TraceId,
        TraceState, Tracer as _, TracerProvider as _,
    },
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    propagation::TraceContextPropagator,
    resource::{EnvResourceDetector, ResourceDetector as _},
    trace::{Sampler, SdkTracer, SdkTracerProvider, Span, SpanData, SpanExporter as Exporter},
};
use percent_encoding::percent_decode_str;
use slog::{Logger, info, warn};
use tokio::runtime::Builder;

/// Timeout for exporting the remaining spans at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A span's name and attributes.
pub type SpanDescription = (&'static str, Vec<KeyValue>);

/// Exporter and sampling settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `host:port` of a collector that accepts OTLP over gRPC.
    pub address: String,
    pub service_name: String,
    /// The `service.instance.id` attribute. Omitted if empty.
    pub instance_id: String,
    /// Number of requests sampled per million, for requests without a parent span. A request with a parent span is
    /// sampled if its parent is.
    pub per_million: u32,
}

impl Settings {
    /// Fails if [`Tracer::start`] would reject the address or an `OTEL_` variable. Connects to nothing.
    pub fn check(&self) -> Result<(), String> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let _inside = runtime.enter();
        self.exporter().map(drop)
    }

    /// Must be called within a tokio runtime.
    fn exporter(&self) -> Result<SpanExporter, String> {
        let builder = SpanExporter::builder().with_tonic();
        let exporter = builder.with_endpoint(format!("http://{}", self.address)).build();
        exporter.map_err(|error| error.to_string())
    }
}

/// Creates spans. The default value is disabled and does nothing.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Enabled>>);

struct Enabled {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    member: String,
}

/// Returns the attributes in `OTEL_RESOURCE_ATTRIBUTES`, whose values the SDK leaves percent-encoded.
fn attributes_of_environment() -> Vec<KeyValue> {
    let detected = EnvResourceDetector::new().detect();
    let decoded = detected.iter().map(|(key, value)| {
        let value = percent_decode_str(&value.as_str()).decode_utf8_lossy().into_owned();
        KeyValue::new(key.clone(), value)
    });
    decoded.collect()
}

impl Tracer {
    /// Starts exporting spans on a dedicated thread that runs until the process exits.
    pub fn start(settings: &Settings, member: MemberId, logger: &Logger) -> Result<Self, String> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build();
        // Leak the runtime: the last span may be dropped on a thread that must not block on a runtime shutdown.
        let runtime = Box::leak(Box::new(runtime.map_err(|error| error.to_string())?));
        let _inside = runtime.enter();
        let exporter = LoggingExporter {
            exporter: settings.exporter()?,
            address: settings.address.clone(),
            is_failing: AtomicBool::new(false),
            logger: logger.clone(),
        };
        // As in etcd, the flags override `OTEL_RESOURCE_ATTRIBUTES`.
        let mut resource = Resource::builder_empty()
            .with_attributes(attributes_of_environment())
            .with_service_name(settings.service_name.clone());
        if !settings.instance_id.is_empty() {
            resource = resource.with_attribute(KeyValue::new("service.instance.id", settings.instance_id.clone()));
        }
        let roots = Sampler::TraceIdRatioBased(f64::from(settings.per_million) / 1e6);
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(Box::new(roots)))
            .with_resource(resource.build())
            .build();
        Ok(Self(Some(Arc::new(Enabled {
            tracer: provider.tracer("dipper"),
            provider,
            member: member.to_string(),
        }))))
    }

    /// Exports the remaining spans and stops the exporter.
    pub fn stop(&self) {
        if let Some(enabled) = &self.0 {
            // Export failures have already been logged.
            drop(enabled.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT));
        }
    }

    /// Starts the span of an RPC. `header` looks up a request header by name.
    pub fn call<'a>(
        &self,
        (service, method): (&'static str, &'static str),
        header: impl Fn(&str) -> Option<&'a str>,
    ) -> (CallSpan, Trace) {
        let Some(enabled) = &self.0 else {
            return Default::default();
        };
        let headers = Headers([header("traceparent"), header("tracestate")]);
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let builder = SpanBuilder::from_name(format!("{service}/{method}"))
            .with_kind(SpanKind::Server)
            .with_attributes([
                KeyValue::new("rpc.system.name", "grpc"),
                KeyValue::new("rpc.method", format!("{service}/{method}")),
                // These two, and `rpc.grpc.status_code`, are from OpenTelemetry's older conventions.
                KeyValue::new("rpc.system", "grpc"),
                KeyValue::new("rpc.service", service),
            ]);
        let span = enabled.tracer.build_with_context(builder, &parent);
        if !span.span_context().is_sampled() {
            return Default::default();
        }
        let trace = Trace(Some((self.clone(), span.span_context().clone())));
        (CallSpan(Some(Box::new(span))), trace)
    }

    /// Emits one span for each phase, such as log sync or apply, that a command went through on this member. `of` is
    /// the parent span context, serialized by [`Step::bytes`].
    pub fn emit_phases(&self, of: &[u8], times: &PhaseTimes) {
        let (Some(enabled), Some(parent)) = (&self.0, parse_span_context(of)) else {
            return;
        };
        let parent = Context::new().with_remote_span_context(parent);
        let (instant, system) = (Instant::now(), SystemTime::now());
        let at = |time: Instant| system - instant.saturating_duration_since(time);
        for (name, from, to) in times.phases() {
            let builder = SpanBuilder::from_name(name)
                .with_kind(SpanKind::Internal)
                .with_start_time(at(from))
                .with_attributes([
                    KeyValue::new("member", enabled.member.clone()),
                    KeyValue::new("index", times.index as i64),
                ]);
            enabled
                .tracer
                .build_with_context(builder, &parent)
                .end_with_timestamp(at(to));
        }
    }
}

/// Timestamps of one log entry's phases on this member.
#[derive(Clone, Copy, Debug)]
pub struct PhaseTimes {
    pub index: u64,
    /// When the client's request arrived. Set only on the member that received the request.
    pub received: Option<Instant>,
    /// Start and end of the entry's write to this member's log. `None` if the write is so old that its times are no
    /// longer kept.
    pub synced: Option<(Instant, Instant)>,
    pub committed: Instant,
    pub applying: Instant,
    pub applied: Instant,
    pub responded: Instant,
}

impl PhaseTimes {
    /// Returns the name, start and end of each known phase, in order.
    pub fn phases(&self) -> impl Iterator<Item = (&'static str, Instant, Instant)> + use<> {
        let queue = self.received.map(|received| {
            (
                "queue",
                received,
                self.synced.map_or(self.committed, |(began, _)| began),
            )
        });
        let log_sync = self.synced.map(|(began, ended)| ("log_sync", began, ended));
        let quorum = self.synced.map(|(began, _)| ("quorum", began, self.committed));
        let apply = Some(("apply", self.applying, self.applied));
        let answer = self.received.map(|_| ("answer", self.applied, self.responded));
        [queue, log_sync, quorum, apply, answer]
            .into_iter()
            .flatten()
            .map(|(name, from, to)| (name, from, to.max(from)))
    }
}

/// The span of an RPC. It ends with a call to [`Self::end`] or on drop.
#[derive(Default)]
pub struct CallSpan(Option<Box<Span>>);

impl CallSpan {
    /// Ends the span with a gRPC status code. `failure` is Go's name for the code, unless that is OK.
    pub fn end(&mut self, code: i32, failure: Option<&'static str>) {
        if let Some(mut span) = self.0.take() {
            span.set_attribute(KeyValue::new("rpc.grpc.status_code", i64::from(code)));
            let name = failure.map_or_else(|| "OK".to_owned(), canonical_code_name);
            span.set_attribute(KeyValue::new("rpc.response.status_code", name));
            if let Some(failure) = failure {
                span.set_status(Status::error(failure));
            }
            span.end();
        }
    }
}

/// Converts Go's name of an error code, such as `OutOfRange`, to that of gRPC's specification, `OUT_OF_RANGE`.
fn canonical_code_name(go_name: &str) -> String {
    let mut name = String::new();
    for letter in go_name.replace("Canceled", "Cancelled").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// The trace context of a request. Empty if the request is not traced.
#[derive(Clone, Default)]
pub struct Trace(Option<(Tracer, SpanContext)>);

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Trace")
            .field(&self.0.as_ref().map(|(_, context)| context))
            .finish()
    }
}

impl Trace {
    /// Starts a child span. `describe` is called only if the request is traced.
    pub fn step(&self, describe: impl FnOnce() -> SpanDescription) -> Step {
        let Some((Tracer(Some(enabled)), context)) = &self.0 else {
            return Step(None);
        };
        let parent = Context::new().with_remote_span_context(context.clone());
        let (name, attributes) = describe();
        let builder = SpanBuilder::from_name(name).with_attributes(attributes);
        Step(Some(Box::new(enabled.tracer.build_with_context(builder, &parent))))
    }
}

/// A span that ends when it is dropped.
pub struct Step(Option<Box<Span>>);

impl Step {
    /// Adds an event to the span at the current time.
    pub fn event(&mut self, name: &'static str) {
        if let Some(span) = &mut self.0 {
            span.add_event(name, Vec::new());
        }
    }

    /// Serializes the span context for a command to carry to other members. Empty if the request is not traced.
    pub fn bytes(&self) -> Bytes {
        let Some(span) = &self.0 else { return Bytes::new() };
        let context = span.span_context();
        let ids = [&context.trace_id().to_bytes()[..], &context.span_id().to_bytes()].concat();
        [ids, vec![context.trace_flags().to_u8()]].concat().into()
    }
}

/// Parses a span context serialized by [`Step::bytes`].
fn parse_span_context(bytes: &[u8]) -> Option<SpanContext> {
    let (trace, rest) = bytes.split_first_chunk::<16>()?;
    let (span, flags) = rest.split_first_chunk::<8>()?;
    Some(SpanContext::new(
        TraceId::from_bytes(*trace),
        SpanId::from_bytes(*span),
        TraceFlags::new(*flags.first()?),
        true,
        TraceState::default(),
    ))
}

/// The values of the `traceparent` and `tracestate` headers.
struct Headers<'a>([Option<&'a str>; 2]);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0[usize::from(key == "tracestate")]
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}

/// An exporter that logs when exports start failing and when they recover.
#[derive(Debug)]
struct LoggingExporter {
    exporter: SpanExporter,
    address: String,
    is_failing: AtomicBool,
    logger: Logger,
}

impl Exporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let sent = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(sent.is_err(), Ordering::Relaxed);
        match &sent {
            Err(error) if !was_failing => {
                warn!(self.logger, "cannot export traces; dropping spans";
                    "address" => &self.address, "error" => %error);
            }
            Ok(()) if was_failing => info!(self.logger, "trace export recovered"; "address" => &self.address),
            _ => {}
        }
        sent
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traced_write_reports_its_phases_in_order_and_omits_those_without_timestamps() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut times = PhaseTimes {
            index: 7,
            received: Some(at(0)),
            synced: Some((at(1), at(5))),
            committed: at(4),
            applying: at(6),
            applied: at(8),
            responded: at(9),
        };
        let phases = |times: &PhaseTimes| {
            times
                .phases()
                .map(|(name, from, to)| (name, from - start, to - start))
                .collect::<Vec<_>>()
        };
        let ms = Duration::from_millis;
        assert_eq!(
            phases(&times),
            [
                ("queue", ms(0), ms(1)),
                ("log_sync", ms(1), ms(5)),
                ("quorum", ms(1), ms(4)),
                ("apply", ms(6), ms(8)),
                ("answer", ms(8), ms(9)),
            ]
        );
        (times.received, times.synced) = (None, None);
        assert_eq!(phases(&times), [("apply", ms(6), ms(8))]);
    }

    #[test]
    fn disabled_tracer_creates_no_spans() {
        let (_, trace) = Tracer::default().call(("s", "m"), |_| {
            Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
        });
        assert_eq!(trace.step(|| unreachable!("tracing is disabled")).bytes(), "");
        assert!(parse_span_context(&[0; 24]).is_none() && parse_span_context(&[1; 25]).is_some());
    }
}
