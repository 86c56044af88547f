//! Reaches a member's client port from the user's machine, through `kubectl port-forward`.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::cluster::build::secret::credentials;
use ballast_operator_core::cluster::desired::names::CLIENT_PORT;
use ballast_operator_core::crd::MemberStatus;
use ballast_operator_core::store::Target;
use ballast_operator_core::tls::Credentials;
use tokio::io::{self, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

use super::session::{Session, Store};

pub(super) const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// A member on a lost node delays a command by this much.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A call through a tunnel also waits for the API server and the kubelet.
const TUNNEL_TIMEOUT_FACTOR: u32 = 3;

/// A way to one member, open until it is dropped.
pub(super) struct Tunnel {
    pub target: Target,
    _kubectl: Child,
}

/// The certificate in `secret` or in the store's client Secret. None for a store without TLS.
pub(super) async fn client_credentials(
    session: &Session<'_>,
    store: &Store,
    secret: Option<&String>,
) -> Result<Option<Arc<Credentials>>> {
    let mut members = store.status.members.iter();
    if !members.any(|member| member.endpoint.starts_with("https:")) {
        return Ok(None);
    }
    let secret = secret.or(store.status.client_secret_name.as_ref());
    let secret = secret.context("the store has no client Secret: give --secret")?;
    let client = credentials(&session.existing(secret).await?);
    for (file, pem) in files(&client) {
        ensure!(
            !pem.is_empty(),
            "Secret {secret} has no {file}: name another with --secret"
        );
    }
    Ok(Some(Arc::new(client)))
}

/// The keys of a client Secret, and their content.
pub(super) fn files(client: &Credentials) -> [(&'static str, &String); 3] {
    [
        ("ca.crt", &client.trust),
        ("tls.crt", &client.certificate),
        ("tls.key", &client.key),
    ]
}

pub(super) async fn open(
    session: &Session<'_>,
    member: &MemberStatus,
    credentials: Option<Arc<Credentials>>,
) -> Result<Tunnel> {
    let url: http::Uri = member.endpoint.parse()?;
    let mut kubectl = command(session, &member.name, 0, CLIENT_PORT);
    let (kubectl, port) = start(kubectl.stderr(Stdio::piped()), CONNECT_TIMEOUT).await?;
    let target = Target {
        address: SocketAddr::from((LOOPBACK, port)),
        host: url.host().unwrap_or_default().to_owned(),
        credentials,
        timeout_factor: TUNNEL_TIMEOUT_FACTOR,
    };
    Ok(Tunnel {
        target,
        _kubectl: kubectl,
    })
}

/// The command that forwards a local port to one of the pod. Port 0 selects a free one.
pub(super) fn command(session: &Session<'_>, pod: &str, local: u16, remote: u16) -> Command {
    command_for(session, &format!("pod/{pod}"), local, remote)
}

/// The same for any `KIND/NAME` that leads to a pod.
pub(super) fn command_for(session: &Session<'_>, object: &str, local: u16, remote: u16) -> Command {
    let mut command = Command::new(session.kubectl);
    command
        .args(session.cluster_flags())
        .args(["port-forward", "-n", session.objects.namespace])
        .args(["--address", &LOOPBACK.to_string()])
        .args([object, &format!("{local}:{remote}")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// Starts that command, and returns its local port.
pub(super) async fn start(command: &mut Command, timeout: Duration) -> Result<(Child, u16)> {
    let mut child = command.spawn().context("cannot run kubectl")?;
    let mut output = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let mut line = String::new();
    tokio::time::timeout(timeout, output.read_line(&mut line))
        .await
        .context("kubectl port-forward did not start")??;
    // "Forwarding from 127.0.0.1:40123 -> 2379"
    let port = line
        .split_once(':')
        .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    let Some(port) = port else {
        let mut why = String::new();
        if let Some(stderr) = &mut child.stderr {
            let _ = tokio::time::timeout(timeout, stderr.read_to_string(&mut why)).await;
        }
        bail!(
            "{}",
            why.lines().last().unwrap_or("kubectl port-forward failed")
        );
    };
    tokio::spawn(async move { io::copy(&mut output, &mut io::sink()).await });
    Ok((child, port))
}
