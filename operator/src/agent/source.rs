//! Checks the member that a backup is about to read.
//!
//! A member serves a snapshot even if it is cut off from its peers, or holds another store's data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_api::ClusterId;
use ballast_api::etcdserverpb::MemberListRequest;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use clap::Args;
use tokio::runtime::Builder;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::AgentError;

/// Longer than a member's own timeout, so that its reason is the one reported.
const TIMEOUT: Duration = Duration::from_secs(30);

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

    /// The member's cluster ID.
    fn ask(&self, endpoint: &str) -> anyhow::Result<ClusterId> {
        let mut endpoint = Endpoint::from_shared(endpoint.to_owned())?;
        if let Some(folder) = &self.tls {
            endpoint = endpoint.tls_config(tls_config(folder)?)?;
        }
        let request = MemberListRequest {
            linearizable: !self.without_quorum,
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut client = ClusterClient::new(endpoint.connect_lazy());
            let list = tokio::time::timeout(TIMEOUT, client.member_list(request))
                .await
                .map_err(|_| anyhow::anyhow!("no response within {TIMEOUT:?}"))??;
            let header = list.into_inner().header.unwrap_or_default();
            Ok(ClusterId(header.cluster_id))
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
