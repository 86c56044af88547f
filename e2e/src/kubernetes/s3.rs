//! Runs an S3 server with one bucket beside the control plane, behind a Service.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::cluster::{ADDRESS, Cluster};
use super::{addons, network};
use crate::host::process::Program;
use crate::host::tools;
use crate::wait::wait_for_blocking;

/// The server's URL for pods.
pub const ENDPOINT: &str = "http://s3.kube-system.svc:9000";
pub const BUCKET: &str = "backups";
/// The name of the Secret that [`create_secret`] creates.
pub const SECRET: &str = "s3-credentials";
pub const ACCESS_KEY: &str = "ballast";
pub const SECRET_KEY: &str = "ballast-e2e";
const SERVICE: &str = include_str!("manifests/s3.yaml");

/// Starts the server, unless it is running.
pub fn start(cluster: &Cluster) -> Result<()> {
    if cluster.process("s3").is_ok_and(|process| process.alive()) {
        return Ok(());
    }
    let home = cluster.state().join("s3");
    let data = home.join("buckets");
    fs::create_dir_all(data.join(BUCKET))?;
    let host = network::for_pods(ADDRESS);
    let address = SocketAddr::from((host, 9000)).to_string();
    let mut program = Program::new("s3", tools::path("minio")?)
        .arguments(["server", "--address", &address, &data.to_string_lossy()])
        .inside(cluster.namespace());
    for (name, value) in [
        ("HOME", &*home.to_string_lossy()),
        ("MINIO_ROOT_USER", ACCESS_KEY),
        ("MINIO_ROOT_PASSWORD", SECRET_KEY),
        ("MINIO_BROWSER", "off"),
        ("MINIO_UPDATE", "off"),
    ] {
        program
            .environment
            .push((name.to_owned(), value.to_owned()));
    }
    let process = program.start(cluster.state())?;
    let family = if host.is_ipv6() { "IPv6" } else { "IPv4" };
    let service = SERVICE
        .replace("FAMILY", family)
        .replace("HOST", &host.to_string());
    addons::apply(&cluster.kubeconfig(0), &service)?;
    wait_for_blocking("the S3 server listens", Duration::from_mins(1), || {
        process.check()?;
        cluster
            .namespace()
            .inside(|| TcpStream::connect(&address))??;
        Ok(Some(()))
    })
}

/// Stores the server's credentials in a namespace.
pub fn create_secret(cluster: &Cluster, namespace: &str) -> Result<()> {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": SECRET, "namespace": namespace },
        "stringData": { "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY },
    });
    addons::apply(&cluster.kubeconfig(0), &secret.to_string())
}
