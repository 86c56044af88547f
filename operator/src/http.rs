//! Serves the operator's /metrics, /healthz and /readyz.
//!
//! The operator is ready while the API server answers, whether or not it is the leader. It is
//! healthy while reconcile passes keep starting. Nothing else needs a probe: kube restarts a hung
//! watch, and losing the Lease ends the process.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;

use crate::clock;
use crate::controller::Context;

/// Shorter than the timeout of the chart's probe.
const API_TIMEOUT: Duration = Duration::from_secs(4);

type Answer = Result<&'static str, (StatusCode, String)>;

/// Serves until the process exits. `0.0.0.0` includes IPv6 where it is available.
pub async fn serve(address: SocketAddr, ctx: Arc<Context>) -> std::io::Result<()> {
    let listener = if address.ip().is_unspecified() {
        let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        TcpListener::bind([both, address].as_slice()).await?
    } else {
        TcpListener::bind(address).await?
    };
    axum::serve(listener, routes(ctx)).await
}

pub fn routes(ctx: Arc<Context>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthy))
        .route("/readyz", get(ready))
        .with_state(ctx)
}

async fn metrics(State(ctx): State<Arc<Context>>) -> String {
    let counts = ctx.memory.turns.counts(clock::now().0.as_second());
    ctx.metrics.observed_turns(counts);
    ctx.metrics.render()
}

async fn healthy(State(ctx): State<Arc<Context>>) -> Answer {
    if ctx.memory.is_stalled(clock::now().0.as_second()) {
        return unavailable(
            "the controller is stalled: no store was reconciled recently".to_owned(),
        );
    }
    Ok("ok")
}

async fn ready(State(ctx): State<Arc<Context>>) -> Answer {
    match tokio::time::timeout(API_TIMEOUT, ctx.client.apiserver_version()).await {
        Ok(Ok(_)) => Ok("ok"),
        Ok(Err(error)) => unavailable(format!("cannot reach the API server: {error}")),
        Err(_) => unavailable("request to the API server timed out".to_owned()),
    }
}

fn unavailable(why: String) -> Answer {
    Err((StatusCode::SERVICE_UNAVAILABLE, why))
}
