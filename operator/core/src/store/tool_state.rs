//! Reads the state of a store's archiver or mirror from its HTTP port.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;

const STATE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn read<T: DeserializeOwned>(address: SocketAddr) -> Result<T> {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let response = client.get(format!("http://{address}/state").parse()?);
    let (head, body) = response.await?.into_parts();
    ensure!(head.status.is_success(), "/state gave {}", head.status);
    let json = to_bytes(Body::new(body), STATE_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&json)?)
}
