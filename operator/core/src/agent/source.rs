//! Checks the member that a backup is about to read, and asks it for a witness afterwards.
//!
//! A member serves a snapshot even if it is cut off from its peers, or holds another store's data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_api::ClusterId;
use ballast_api::ballast::v1::WitnessRequest;
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::etcdserverpb::MemberListRequest;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use clap::Args;
use tokio::runtime::Builder;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::AgentError;

/// Longer than a member's own timeout, so that its reason is the one reported.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A witness hashes its whole database.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    /// The store's cluster ID, hexadecimal. Without it the member is not checked.
    #[arg(long, value_parser = |hex: &str| u64::from_str_radix(hex, 16).map(ClusterId))]
    cluster_id: Option<ClusterId>,
    /// Accept a member that cannot reach a quorum.
    #[arg(long, requires = "cluster_id")]
    without_quorum: bool,
    /// The directory with `ca.crt`, `tls.crt` and `tls.key`.
    #[arg(long)]
    tls: Option<PathBuf>,
}

impl SourceArgs {
    /// Succeeds if the member belongs to the store, and has applied all that the store had
    /// committed when this call began.
    pub(super) fn check(&self, endpoint: &str) -> Result<(), AgentError> {
        let Some(wanted) = self.cluster_id else {
            return Ok(());
        };
        let why = match self.ask(endpoint) {
            Ok(found) if found == wanted => return Ok(()),
            Ok(found) => format!("its cluster ID is {found}, expected {wanted}"),
            Err(error) => match error.downcast_ref::<tonic::Status>() {
                Some(status) if error.chain().count() == 1 => {
                    format!("it cannot confirm its data: {}", status.message())
                }
                _ => error.root_cause().to_string(),
            },
        };
        let endpoint = endpoint.to_owned();
        Err(AgentError::Source { endpoint, why })
    }

    /// Another member's hash at `revision`, as `MEMBER:HASH:COMPACT_REVISION`. A backup is good
    /// without one, and a compaction may have passed the revision.
    pub(super) fn witness(&self, endpoint: &str, revision: i64) -> Option<String> {
        self.cluster_id.filter(|_| !self.without_quorum)?;
        // The member demands at least its own compact revision, which covers the snapshot's.
        let request = WitnessRequest {
            revision,
            compact_revision: 0,
        };
        let ask = async |channel| ArchiveClient::new(channel).witness(request).await;
        match self.call(endpoint, WITNESS_TIMEOUT, ask) {
            Ok(it) => Some(format!(
                "{:x}:{}:{}",
                it.member_id, it.hash, it.compact_revision
            )),
            Err(error) => {
                tracing::info!(error = format!("{error:#}"), "the backup has no witness");
                None
            }
        }
    }

    /// The member's cluster ID.
    fn ask(&self, endpoint: &str) -> anyhow::Result<ClusterId> {
        let request = MemberListRequest {
            linearizable: !self.without_quorum,
        };
        let ask = async |channel| ClusterClient::new(channel).member_list(request).await;
        let header = self.call(endpoint, TIMEOUT, ask)?.header;
        Ok(ClusterId(header.unwrap_or_default().cluster_id))
    }

    fn call<T>(
        &self,
        endpoint: &str,
        timeout: Duration,
        request: impl AsyncFnOnce(Channel) -> tonic::Result<tonic::Response<T>>,
    ) -> anyhow::Result<T> {
        let mut endpoint = Endpoint::from_shared(endpoint.to_owned())?;
        if let Some(folder) = &self.tls {
            endpoint = endpoint.tls_config(tls_config(folder)?)?;
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let response = tokio::time::timeout(timeout, request(endpoint.connect_lazy()))
                .await
                .map_err(|_| anyhow::anyhow!("no response within {timeout:?}"))??;
            Ok(response.into_inner())
        })
    }
}

fn tls_config(folder: &Path) -> anyhow::Result<ClientTlsConfig> {
    let read = |name: &str| {
        let path = folder.join(name);
        fs::read(&path).map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))
    };
    Ok(ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("tls.crt")?, read("tls.key")?)))
}
