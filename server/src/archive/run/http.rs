//! Serves the archiver's state, health and metrics. None of them tells a key or a value.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ballast_archive::clock;
use ballast_archive::report::Role;
use http::{Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::status::Status;

const CONNECTIONS_MAX: usize = 64;
/// A connection serves one request, within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed accept, as when the process is out of files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn serve(listener: TcpListener, status: Arc<Status>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let status = Arc::clone(&status);
        let service = service_fn(move |request: http::Request<_>| {
            std::future::ready(Ok::<_, Infallible>(answer(request.uri().path(), &status)))
        });
        let mut builder = http1::Builder::new();
        let served = builder
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // A client that fails is the client's concern.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, served).await;
            drop(permit);
        });
    }
}

fn answer(path: &str, status: &Status) -> Response<String> {
    const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
    let state = status.state(clock::now());
    let (code, kind, body) = match path {
        "/state" => {
            let json = serde_json::to_string(&state).expect("the state is plain data");
            (StatusCode::OK, "application/json", json)
        }
        "/health" if !state.healthy => {
            let why = state
                .problem
                .as_deref()
                .unwrap_or("the archive has no recent point");
            (StatusCode::SERVICE_UNAVAILABLE, TEXT, why.to_owned())
        }
        "/health" | "/livez" => (StatusCode::OK, TEXT, "ok".to_owned()),
        "/metrics" => (StatusCode::OK, TEXT, metrics(status)),
        _ => (
            StatusCode::NOT_FOUND,
            TEXT,
            "try /state, /health, /livez or /metrics".to_owned(),
        ),
    };
    let response = Response::builder()
        .status(code)
        .header(header::CONTENT_TYPE, kind);
    response
        .body(format!("{}\n", body.trim_end()))
        .expect("the header is valid")
}

/// A value that is not known yet has no series.
#[rustfmt::skip]
fn metrics(status: &Status) -> String {
    let state = status.state(clock::now());
    let flag = |is: bool| Some(f64::from(u8::from(is)));
    let time = |time: Option<Timestamp>| time.map(|time| time.as_second() as f64);
    let count = |count: u64| Some(count as f64);
    let series = status.update(|it| [
        ("healthy", flag(state.healthy), "Whether the newest point in the bucket is recent."),
        ("active", flag(state.role == Role::Active), "Whether this archiver is the one that writes."),
        ("lag_seconds", state.lag_seconds, "The age of the newest point in the bucket."),
        ("restorable_from_timestamp_seconds", time(state.restorable_from), "The oldest point."),
        ("restorable_to_timestamp_seconds", time(state.restorable_to), "The newest point."),
        ("gaps", count(state.gaps.len() as u64), "Intervals that cannot be restored."),
        ("bytes", count(it.bytes), "The size of the archive."),
        ("queued_bytes", count(it.queued_bytes), "Segments that wait for the bucket."),
        ("last_base_timestamp_seconds", time(state.last_base), "The time of the newest base."),
        ("base_interval_seconds", count(status.base_every.as_secs()), "The value of --base-every."),
        ("last_passed_proof_timestamp_seconds", time(state.last_passed_proof), "When a proof last passed."),
        ("restore_seconds", it.restore_seconds, "How long the restore of that proof took."),
        ("retention_suspended", flag(it.is_retention_suspended), "Whether a failed proof stops retention."),
        ("held", count(state.held), "Histories and keys whose last state waits for a person."),
        ("clock_behind_seconds", count(it.clock_behind.as_secs()), "Of a member, if over a minute."),
        ("uploaded_bytes_total", count(it.uploaded_bytes), "Bases and segments that were uploaded."),
        ("timelines_total", count(it.timelines), "Timelines that this archiver began."),
        ("clock_corrections_total", count(it.clock_corrections), "Marks whose time was too far ahead."),
        ("proofs_total{outcome=\"passed\"}", count(it.proofs[0]), "Proofs, by outcome."),
        ("proofs_total{outcome=\"failed\"}", count(it.proofs[1]), ""),
        ("proofs_total{outcome=\"could_not_run\"}", count(it.proofs[2]), ""),
        ("failures_total{part=\"store\"}", count(it.store_failures), "Attempts that failed, by where."),
        ("failures_total{part=\"bucket\"}", count(it.bucket_failures), ""),
        ("failures_total{part=\"prune\"}", count(it.prune_failures), ""),
    ]);
    let mut text = String::new();
    for (series, value, help) in series {
        let Some(value) = value else { continue };
        let name = format!("ballast_archive_{}", series.split('{').next().unwrap_or(series));
        if !help.is_empty() {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        }
        text += &format!("ballast_archive_{series} {value}\n");
    }
    text
}
