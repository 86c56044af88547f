//! `ballast snapshot save`: downloads a running member's snapshot and verifies its hash.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb::SnapshotRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_storage::dirs;
use hyper_util::rt::TokioIo;
use tonic::transport::Endpoint;
use tower::service_fn;

use super::{Failure, check_hash, io, parent};
use crate::net::url::Url;
use crate::peer::{Dial, channel};
use crate::tls::Tls;
use crate::tls::options::TlsOptions;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Only the owner may read a store.
const FILE_MODE: u32 = 0o600;

#[derive(Debug, clap::Args)]
pub(super) struct Save {
    file: PathBuf,
    /// The member to take the snapshot from. Only one is allowed.
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: String,
    /// CA bundle (PEM) to verify the member's certificate. Defaults to the system's CAs.
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM).
    #[arg(long, requires = "key")]
    cert: Option<PathBuf>,
    /// Key of the client certificate (PEM).
    #[arg(long, requires = "cert")]
    key: Option<PathBuf>,
}

pub(super) fn run_save(args: &Save) -> Result<String, Failure> {
    if args.endpoints.contains(',') {
        let endpoints = args.endpoints.replace(',', " ");
        return Err(Failure::SeveralEndpoints(endpoints));
    }
    let member = args.member()?;
    let tls = args.tls(&member)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(io("start a runtime for", &args.file))?;
    let mut part = args.file.clone().into_os_string();
    part.push(".part");
    let part = PathBuf::from(part);
    let saved = runtime
        .block_on(fetch(&member, tls, &part))
        .and_then(|version| {
            // Hash the file on disk, not the stream that was received.
            check_hash(&part, false).map_err(|error| match error {
                Failure::MissingHash => {
                    Failure::NoChecksum(fs::metadata(&part).map_or(0, |part| part.len()))
                }
                other => other,
            })?;
            fs::rename(&part, &args.file).map_err(io("rename to", &args.file))?;
            dirs::sync(parent(&args.file))?;
            Ok(version)
        });
    if saved.is_err() {
        // Best effort: a leftover file is harmless, and the next save overwrites it.
        let _ = fs::remove_file(&part);
    }
    let version = saved?;
    let mut text = format!("Snapshot saved at {}\n", args.file.display());
    if !version.is_empty() {
        text.push_str(&format!("Server version {version}\n"));
    }
    Ok(text)
}

impl Save {
    /// The endpoint's URL. As in etcdctl, one without a scheme uses TLS if a TLS file is given.
    fn member(&self) -> Result<Url, Failure> {
        let endpoint = self.endpoints.trim_end_matches('/');
        let secure = self.cacert.is_some() || self.cert.is_some();
        let url = match (endpoint.contains("://"), secure) {
            (true, _) => endpoint.to_owned(),
            (false, true) => format!("https://{endpoint}"),
            (false, false) => format!("http://{endpoint}"),
        };
        Url::parse(&url).map_err(Failure::BadArgs)
    }

    /// None for a plaintext URL, even if TLS files are given.
    fn tls(&self, member: &Url) -> Result<Option<Arc<Tls>>, Failure> {
        if !member.is_secure() {
            return Ok(None);
        }
        let (cacert, cert, key) = (self.cacert.clone(), self.cert.clone(), self.key.clone());
        let options = TlsOptions::for_tool(cacert, cert, key).map_err(Failure::BadArgs)?;
        Ok(Some(Tls::load(options, Path::new(""), &[])?))
    }
}

/// Downloads the snapshot to `part` and syncs it. Returns the storage version that the member
/// reports.
async fn fetch(member: &Url, tls: Option<Arc<Tls>>, part: &Path) -> Result<String, Failure> {
    let remote = |why: String| Failure::Remote {
        endpoint: member.to_string(),
        why,
    };
    let url = member.clone();
    let dial = Dial::new(tls, CONNECT_TIMEOUT);
    let connector = service_fn(move |_| {
        let (url, dial) = (url.clone(), dial.clone());
        async move { channel::connect(&url, &dial).await.map(TokioIo::new) }
    });
    // The URI is a placeholder: the connector has the address.
    let channel = Endpoint::from_static("http://member")
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector(connector)
        .await
        .map_err(|error| remote(with_causes(&error)))?;
    let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
    let status = |status: tonic::Status| remote(status.message().to_owned());
    let mut chunks = client
        .snapshot(SnapshotRequest {})
        .await
        .map_err(status)?
        .into_inner();
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE)
        .open(part)
        .map_err(io("open", part))?;
    let mut version = String::new();
    while let Some(chunk) = chunks.message().await.map_err(status)? {
        file.write_all(&chunk.blob).map_err(io("write", part))?;
        version = chunk.version;
    }
    file.sync_all().map_err(io("sync", part))?;
    Ok(version)
}

/// Formats an error with its causes, because tonic's outermost says only "transport error".
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(&format!(": {cause}"));
        source = cause.source();
    }
    text
}
