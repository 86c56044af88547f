//! A plain HTTP GET, for health checks and metrics.

use anyhow::{Context as _, Result};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

/// Returns the status code and the body. Each call uses a new connection.
pub async fn get(url: &str) -> Result<(u16, String)> {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let response = client.get(url.parse()?).await;
    let (head, body) = response.with_context(|| format!("GET {url}"))?.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok((head.status.as_u16(), String::from_utf8(body.to_vec())?))
}
