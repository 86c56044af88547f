//! The `shell` command: runs a local program with etcdctl's variables set for a store.
//!
//! A store's image has no shell. The program reaches a member through `kubectl port-forward`, with
//! a client certificate in a private directory that is removed afterwards.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::fs::PermissionsExt;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result};
use ballast_operator_core::cluster::desired::names::CLIENT_PORT;
use ballast_operator_core::store::Scheme;
use clap::Args;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::forward::{self, LOOPBACK};
use super::output::note;
use super::session::Session;

const CERTIFICATE_VARIABLES: [&str; 3] = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"];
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
    let client = forward::client_credentials(session, &store, args.secret.as_ref()).await?;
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
    let files = client.iter().flat_map(|client| forward::files(client));
    for ((file, pem), variable) in files.zip(CERTIFICATE_VARIABLES) {
        fs::write(folder.path().join(file), pem)?;
        command.env(variable, folder.path().join(file));
    }
    let (forwarder, port) = forward(session, &member.name, 0).await?;
    if args.command.is_empty() {
        note(&format!(
            "etcdctl in this shell talks to {}; leave with `exit`",
            session.describe(&member.name)
        ));
    } else if io::stderr().is_terminal() {
        // A script gets only what its command prints.
        note(&format!("member {}", session.describe(&member.name)));
    }
    let scheme = if client.is_some() {
        Scheme::Https
    } else {
        Scheme::Http
    };
    command
        .args(rest)
        .env("ETCDCTL_ENDPOINTS", scheme.url(&LOOPBACK.to_string(), port))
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

async fn forward(session: &Session<'_>, pod: &str, port: u16) -> Result<(Child, u16)> {
    let mut kubectl = forward::command(session, pod, port, CLIENT_PORT);
    // Out of the reach of Ctrl-C.
    let started = forward::start(kubectl.process_group(0), FORWARD_TIMEOUT).await;
    started.with_context(|| format!("cannot forward a port to {pod}"))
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
