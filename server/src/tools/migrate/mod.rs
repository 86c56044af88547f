//! Moves data between Ballast and other stores: import, export, mirrors, kubeadm, one prefix.
//!
//! Not here: arguments (`cli/`), and what restores and checks share with these (`offline/`).

mod etcd_db;
mod etcd_snap;
mod etcd_wal;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod kubeadm;
pub(crate) mod mirror;
pub(crate) mod prefix;
pub(crate) mod rehearsal;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use pb::kv_client::KvClient;

use crate::client::{ClientError, Connection};

/// Whether a source is a directory rather than a file.
fn is_data_dir(source: &Path, wal_dir: Option<&Path>) -> Result<bool> {
    let found = source
        .metadata()
        .with_context(|| format!("open {}", source.display()))?;
    ensure!(
        found.is_dir() || wal_dir.is_none(),
        "--source-wal-dir needs a data directory, but {} is a file",
        source.display()
    );
    Ok(found.is_dir())
}

/// Makes a small linearizable read at `revision`, where 0 is the current one.
///
/// Success shows that the member has a quorum and can still read that revision. The header has the
/// cluster's ID and its current revision, whichever revision was read.
async fn read_header(
    source: &Connection,
    revision: i64,
) -> Result<pb::ResponseHeader, ClientError> {
    let request = pb::RangeRequest {
        key: "\0".into(),
        revision,
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let call = async |channel| KvClient::new(channel).range(request.clone()).await;
    Ok(source.call(call).await?.header.unwrap_or_default())
}
