//! Reads from a member's metrics how far it has caught up. Until it has, it answers no other call.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

const APPLIED: &str = "etcd_server_proposals_applied_total";
const SNAPSHOTS_ARRIVING: &str = "etcd_network_snapshot_receive_inflights_total";
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The state of a member that is catching up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub applied: u64,
    /// `applied` stands still until the whole snapshot has arrived.
    pub receives_snapshot: bool,
}

impl Progress {
    pub(super) async fn read(metrics: SocketAddr) -> Result<Self> {
        let client = Client::builder(TokioExecutor::new()).build_http::<String>();
        let response = client.get(format!("http://{metrics}/metrics").parse()?);
        let page = to_bytes(Body::new(response.await?.into_body()), PAGE_BYTES_MAX).await?;
        let page = std::str::from_utf8(&page)?;
        let applied = samples(page, APPLIED).next();
        Ok(Self {
            applied: applied.with_context(|| format!("no metric {APPLIED}"))? as u64,
            receives_snapshot: samples(page, SNAPSHOTS_ARRIVING).any(|count| count > 0.0),
        })
    }
}

/// The values of a metric, whatever their labels.
fn samples<'a>(page: &'a str, name: &'a str) -> impl Iterator<Item = f64> + 'a {
    page.lines()
        .filter_map(move |line| line.strip_prefix(name))
        .filter(|rest| rest.starts_with([' ', '{']))
        .filter_map(|rest| rest.rsplit(' ').next()?.parse().ok())
}
