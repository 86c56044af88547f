//! The `shell` command: runs a local program with etcdctl's variables set for a store.
//!
//! A store's image has no shell. The program reaches a member through `kubectl port-forward`, with
//! a client certificate in a private directory that is removed afterwards.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use tokio::io::{self, AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::output::note;
use super::session::Session;
use crate::cluster::build::secret::credentials;
use crate::cluster::names::{CLIENT_PORT, url};

const LOOPBACK: &str = "127.0.0.1";
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct ShellArgs {
    store: String,
    /// The member to connect to. Defaults to the leader.
    member: Option<String>,
    /// The Secret with the client certificate. Defaults to STORE-client.
    #[arg(long)]
    secret: Option<String>,
    /// The command to run instead of $SHELL.
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) async fn shell(session: &Session<'_>, args: &ShellArgs) -> Result<ExitCode> {
    let store = session.store(&args.store).await?;
    let member = args.member.as_ref().or(store.status.leader.as_ref());
    let member = store.member(member.context("the store has no leader: name a member")?)?;
    let tls = member.endpoint.starts_with("https:");
    let login_shell = env::var_os("SHELL").unwrap_or_else(|| "sh".into());
    let (program, rest) = args.command.split_first().unwrap_or((&login_shell, &[]));
    let mut command = Command::new(program);

    // Ctrl-C is for the program. No signal may end this process before it has removed the key.
    let _interrupt = signal(SignalKind::interrupt())?;
    let (mut hangup, mut terminate) = (
        signal(SignalKind::hangup())?,
        signal(SignalKind::terminate())?,
    );
    let folder = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir()?;
    if tls {
        let secret = args
            .secret
            .as_ref()
            .or(store.status.client_secret_name.as_ref());
        let secret = secret.context("the store has no client Secret: give --secret")?;
        add_certificate(session, secret, folder.path(), &mut command).await?;
    }
    let (forwarder, port) = forward(session, &member.name, 0).await?;
    if args.command.is_empty() {
        note(&format!(
            "etcdctl in this shell talks to {}; leave with `exit`",
            member.name
        ));
    }
    command
        .args(rest)
        .env("ETCDCTL_ENDPOINTS", url(tls, LOOPBACK, port))
        .kill_on_drop(true);
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let code = tokio::select! {
        status = child.wait() => status?.code(),
        () = keep_forwarding(session, &member.name, forwarder, port) => None,
        _ = hangup.recv() => None,
        _ = terminate.recv() => None,
    };
    Ok(code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)))
}

async fn add_certificate(
    session: &Session<'_>,
    secret: &str,
    folder: &Path,
    command: &mut Command,
) -> Result<()> {
    let client = credentials(&session.existing(secret).await?);
    for (variable, file, pem) in [
        ("ETCDCTL_CACERT", "ca.crt", client.trust),
        ("ETCDCTL_CERT", "tls.crt", client.certificate),
        ("ETCDCTL_KEY", "tls.key", client.key),
    ] {
        ensure!(
            !pem.is_empty(),
            "Secret {secret} has no {file}: name another with --secret"
        );
        fs::write(folder.join(file), pem)?;
        command.env(variable, folder.join(file));
    }
    Ok(())
}

/// Forwards a local port to the member, and returns that port. Port 0 selects a free one.
async fn forward(session: &Session<'_>, pod: &str, port: u16) -> Result<(Child, u16)> {
    let mut child = Command::new("kubectl")
        .args(session.cluster_flags())
        .args([
            "port-forward",
            "-n",
            session.objects.namespace,
            "--address",
            LOOPBACK,
        ])
        .args([format!("pod/{pod}"), format!("{port}:{CLIENT_PORT}")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // Out of the reach of Ctrl-C.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context("cannot run kubectl")?;
    let mut output = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let mut line = String::new();
    tokio::time::timeout(FORWARD_TIMEOUT, output.read_line(&mut line))
        .await
        .context("kubectl port-forward did not start")??;
    // "Forwarding from 127.0.0.1:40123 -> 2379"
    let port = line
        .split_once(':')
        .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    tokio::spawn(async move { io::copy(&mut output, &mut io::sink()).await });
    Ok((
        child,
        port.with_context(|| format!("cannot forward a port to {pod}"))?,
    ))
}

/// kubectl exits when the member restarts or resets a connection.
async fn keep_forwarding(session: &Session<'_>, pod: &str, mut forwarder: Child, port: u16) {
    loop {
        let _ = forwarder.wait().await;
        match forward(session, pod, port).await {
            Ok((next, _)) => forwarder = next,
            // kubectl has printed why.
            Err(_) => tokio::time::sleep(RECONNECT_DELAY).await,
        }
    }
}
