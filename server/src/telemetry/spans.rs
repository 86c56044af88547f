//! Sends traces over OTLP: a span for each gRPC call, with a child for the store operation.
//!
//! The parent comes from the call's `traceparent`; without one the sampling rate decides. Tracing
//! is off by default and then costs one load per call. Spans hold keys, never values.
//!
//! etcd: server/embed/config_tracing.go, the spans of server/etcdserver/v3_server.go, otelgrpc.

use std::sync::OnceLock;
use std::time::Duration;

use ballast_api::LeaseId;
use ballast_api::etcdserverpb as pb;
use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{
    Span as _, SpanKind, Status as SpanStatus, TraceContextExt, Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use pb::request_op::Request;

use crate::command::Command;

/// The sampling rate at which every call is traced: rates are per million.
pub(crate) const SAMPLING_RATE_MAX: i64 = 1_000_000;
/// How long shutdown waits for the collector.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);
/// Keys in attributes are cut to this length.
const KEY_BYTES_MAX: usize = 1024;

/// The values of the `--distributed-tracing-*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    /// host:port of a collector that speaks OTLP over gRPC.
    pub address: String,
    pub service_name: String,
    /// Empty when not given.
    pub instance_id: String,
    /// Calls traced per [`SAMPLING_RATE_MAX`].
    pub sampling_rate: i64,
}

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Exports spans until it is stopped.
#[derive(Debug)]
pub(crate) struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Must be called within a runtime. Requests never wait for the collector: spans that it does
    /// not accept are dropped.
    pub(crate) fn start(tracing: &Tracing) -> Result<Self, String> {
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(format!("http://{}", tracing.address))
            .build()
            .map_err(|error| error.to_string())?;
        let mut resource = Resource::builder().with_service_name(tracing.service_name.clone());
        if !tracing.instance_id.is_empty() {
            resource = resource.with_attribute(KeyValue::new(
                "service.instance.id",
                tracing.instance_id.clone(),
            ));
        }
        let root = if tracing.sampling_rate == 0 {
            Sampler::AlwaysOff
        } else {
            Sampler::TraceIdRatioBased(tracing.sampling_rate as f64 / SAMPLING_RATE_MAX as f64)
        };
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource.build())
            .with_sampler(Sampler::ParentBased(Box::new(root)))
            .build();
        // When tests start several members in one process, the first tracer stays.
        let _ = TRACER.set(provider.tracer("go.etcd.io/etcd"));
        Ok(Self(provider))
    }

    /// Flushes pending spans. Blocks.
    pub(crate) fn stop(self) {
        if let Err(error) = self.0.shutdown_with_timeout(SHUTDOWN_MAX) {
            tracing::debug!(error = %error, "failed to flush spans at shutdown");
        }
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// The span of a sampled call.
#[derive(Debug)]
pub(crate) struct CallSpan(Context);

impl CallSpan {
    pub(crate) fn begin(
        headers: &HeaderMap,
        service: &'static str,
        method: &'static str,
    ) -> Option<Self> {
        let tracer = TRACER.get()?;
        let parent = TraceContextPropagator::new().extract(&Headers(headers));
        let builder = tracer
            .span_builder(format!("{service}/{method}"))
            .with_kind(SpanKind::Server)
            .with_attributes([
                KeyValue::new("rpc.system.name", "grpc"),
                KeyValue::new("rpc.service", service),
                KeyValue::new("rpc.method", method),
            ]);
        let span = tracer.build_with_context(builder, &parent);
        span.is_recording().then(|| Self(parent.with_span(span)))
    }

    /// Starts the span of the store operation, which ends when it is dropped.
    pub(crate) fn child(&self, describe: impl FnOnce() -> Description) -> Option<Child> {
        let tracer = TRACER.get()?;
        let (name, attributes) = describe();
        let builder = tracer.span_builder(name).with_attributes(attributes);
        let span = tracer.build_with_context(builder, &self.0);
        Some(Child(self.0.with_span(span)))
    }

    pub(crate) fn end(&self, code: tonic::Code) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new(
            "rpc.grpc.status_code",
            i64::from(code as i32),
        ));
        if matches!(
            code,
            tonic::Code::Unknown
                | tonic::Code::DeadlineExceeded
                | tonic::Code::Unimplemented
                | tonic::Code::Internal
                | tonic::Code::Unavailable
                | tonic::Code::DataLoss
        ) {
            span.set_status(SpanStatus::error(code.description()));
        }
        span.end();
    }
}

/// A span within a call.
#[derive(Debug)]
pub(crate) struct Child(Context);

impl Drop for Child {
    fn drop(&mut self) {
        self.0.span().end();
    }
}

/// A span's name and attributes, the same as etcd's.
pub(crate) type Description = (&'static str, Vec<KeyValue>);

fn bytes(name: &'static str, value: &[u8]) -> KeyValue {
    let shown = &value[..value.len().min(KEY_BYTES_MAX)];
    KeyValue::new(name, String::from_utf8_lossy(shown).into_owned())
}

pub(crate) fn range(request: &pb::RangeRequest) -> Description {
    let attributes = vec![
        bytes("range_begin", &request.key),
        bytes("range_end", &request.range_end),
        KeyValue::new("rev", request.revision),
        KeyValue::new("limit", request.limit),
        KeyValue::new("count_only", request.count_only),
        KeyValue::new("keys_only", request.keys_only),
    ];
    ("range", attributes)
}

pub(crate) fn range_stream(request: &pb::RangeRequest) -> Description {
    let (_, mut attributes) = range(request);
    attributes.truncate(5);
    ("range_streaming", attributes)
}

pub(crate) fn txn(request: &pb::TxnRequest, read_only: bool) -> Description {
    let first = request.success.first().and_then(|op| op.request.as_ref());
    let (key, kind, lease): (&[u8], _, _) = match first {
        Some(Request::RequestPut(put)) => (&put.key[..], "put", put.lease),
        Some(Request::RequestRange(range)) => (&range.key[..], "range", 0),
        Some(Request::RequestDeleteRange(delete)) => (&delete.key[..], "delete_range", 0),
        Some(Request::RequestTxn(_)) => (&[], "txn", 0),
        None => (&[], "", 0),
    };
    let compared = request.compare.first().map(|compare| &compare.key[..]);
    let attributes = vec![
        bytes("compare_first_key", compared.unwrap_or_default()),
        bytes("success_first_key", key),
        KeyValue::new("success_first_type", kind),
        KeyValue::new("success_first_lease", lease),
        KeyValue::new("compare_len", request.compare.len() as i64),
        KeyValue::new("success_len", request.success.len() as i64),
        KeyValue::new("failure_len", request.failure.len() as i64),
        KeyValue::new("read_only", read_only),
    ];
    ("txn", attributes)
}

pub(crate) fn lease_renew(id: LeaseId) -> Description {
    ("lease_renew", vec![KeyValue::new("id", id.0)])
}

pub(crate) fn proposal(request: &pb::InternalRaftRequest) -> Description {
    let command = Command::of(request);
    match command {
        Command::Put(put) => ("put", vec![bytes("key", &put.key)]),
        Command::DeleteRange(delete) => {
            let attributes = vec![
                bytes("range_begin", &delete.key),
                bytes("range_end", &delete.range_end),
            ];
            ("delete_range", attributes)
        }
        Command::Txn(request) => txn(request, false),
        Command::Compaction(compaction) => {
            let attributes = vec![
                KeyValue::new("is_physical", compaction.physical),
                KeyValue::new("rev", compaction.revision),
            ];
            ("compact", attributes)
        }
        Command::LeaseGrant(grant) => {
            let attributes = vec![
                KeyValue::new("id", grant.id),
                KeyValue::new("ttl", grant.ttl),
            ];
            ("lease_grant", attributes)
        }
        Command::LeaseRevoke(revoke) => ("lease_revoke", vec![KeyValue::new("id", revoke.id)]),
        Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::MemberAttributes(_)
        | Command::ClusterVersion(_)
        | Command::Downgrade(_)
        | Command::DowngradeVersionTest
        | Command::Auth(_)
        | Command::Unknown => (command.op().name(), Vec::new()),
    }
}
