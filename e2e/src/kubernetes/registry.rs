//! Runs an image registry without TLS beside the control plane, from which the nodes can pull.

use std::fs;
use std::net::{SocketAddrV4, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::cluster::Cluster;
use super::network;
use crate::host::process::Program;
use crate::host::{command, tools};
use crate::wait::wait_for_blocking;

/// The registry's address inside a cluster's network.
pub const ADDRESS: SocketAddrV4 = SocketAddrV4::new(network::address(1), 5000);

pub fn start(cluster: &Cluster) -> Result<()> {
    let config = json!({
        "version": "0.1",
        "http": { "addr": ADDRESS },
        "storage": { "filesystem": { "rootdirectory": cluster.state().join("registry") } },
    });
    let path = cluster.state().join("registry.json");
    fs::write(&path, config.to_string())?;
    let registry = tools::prebuilt::docker_registry()?;
    // It takes every `REGISTRY_*` variable for a setting, also skopeo's `REGISTRY_AUTH_FILE`.
    let process = Program::new("registry", "/usr/bin/env".into())
        .arguments(["--ignore-environment", &registry.to_string_lossy()])
        .arguments(["serve", &path.to_string_lossy()])
        .inside(cluster.namespace())
        .start(cluster.state())?;
    wait_for_blocking("the registry listens", Duration::from_mins(1), || {
        process.check()?;
        cluster
            .namespace()
            .inside(|| TcpStream::connect(ADDRESS))??;
        Ok(Some(()))
    })
}

/// Pushes an image archive as `reference`, which begins with [`ADDRESS`].
pub fn push(cluster: &Cluster, archive: &Path, reference: &str) -> Result<()> {
    let mut skopeo = Command::new("skopeo");
    skopeo
        .args(["copy", "--dest-tls-verify=false"])
        .arg(format!("oci-archive:{}", archive.display()))
        .arg(format!("docker://{reference}"));
    cluster
        .namespace()
        .inside(|| command::stdout(&mut skopeo))?
        .map(drop)
}

/// Writes containerd's settings for this registry into the folder of its `config_path`.
pub(super) fn allow_plain_http(config_path: &Path) -> Result<()> {
    let folder = config_path.join(ADDRESS.to_string());
    fs::create_dir_all(&folder)?;
    let hosts = format!("server = \"http://{ADDRESS}\"\n[host.\"http://{ADDRESS}\"]\n");
    Ok(fs::write(folder.join("hosts.toml"), hosts)?)
}
