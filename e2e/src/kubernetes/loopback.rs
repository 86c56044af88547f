//! Runs a kube-apiserver by itself on loopback, for tests that manage its store themselves.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_testkit::process::ServerProcess;
use kube::config::{KubeConfigOptions, Kubeconfig};

use crate::host::pki::Pki;
use crate::host::tools;
use crate::servers::store_server::free_port;
use crate::wait::{TIMEOUT, wait_for};

/// Creates the certificates and keys that [`ApiServer::start`] needs.
pub fn create_pki(folder: &Path) -> Result<Pki> {
    let pki = Pki::create(folder)?;
    pki.api_server_extras()?;
    pki.server("server", &["127.0.0.1"])?;
    pki.client("admin", "admin", &["system:masters"])?;
    Ok(pki)
}

/// A kube-apiserver, killed when dropped.
pub struct ApiServer {
    pub process: ServerProcess,
    pub url: String,
    pub client: kube::Client,
}

impl ApiServer {
    /// Returns when it is ready. Until then it exits if its store refuses a write for long.
    pub async fn start(pki: &Pki, store_flags: &[String]) -> Result<Self> {
        let port = free_port();
        let file = |flag: &str, name: &str| format!("--{flag}={}", pki.file(name).display());
        let mut command = Command::new(tools::path("kube-apiserver")?);
        command.args(store_flags).args([
            &format!("--secure-port={port}"),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--service-account-issuer=tenant",
            &file("service-account-key-file", "sa.pub"),
            &file("service-account-signing-key-file", "sa.key"),
            &file("tls-cert-file", "server.crt"),
            &file("tls-private-key-file", "server.key"),
            &file("client-ca-file", "ca.crt"),
        ]);
        let url = format!("https://127.0.0.1:{port}");
        let config = Kubeconfig::from_yaml(&pki.kubeconfig("admin", &url)?)?;
        let config =
            kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
        let server = Self {
            process: ServerProcess::spawn(&mut command)?,
            url,
            client: config.try_into()?,
        };
        server.wait_ready().await?;
        Ok(server)
    }

    pub async fn wait_ready(&self) -> Result<()> {
        let ready = wait_for("the API server", TIMEOUT, || async {
            let request = http::Request::get("/readyz").body(Vec::new())?;
            Ok(Some(self.client.request_text(request).await?))
        });
        ready.await.map(drop).with_context(|| self.process.log())
    }
}
