//! The `ballast-operator` command: runs the operator or its agent, or prints the CRDs.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use ballast_operator::agent::{self, AgentError};
use ballast_operator::cli::{Cli, Command};
use ballast_operator::{crdgen, install, release, run};
use clap::Parser as _;
use tokio::runtime::Runtime;
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .json()
        // kube's spans would repeat the object's name, which each line already has.
        .with_current_span(false)
        .with_span_list(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();
    match dispatch(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "exiting with an error");
            match error.downcast_ref() {
                Some(AgentError::NotEmpty(_)) => agent::EXIT_NOT_EMPTY.into(),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

fn dispatch(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Run(args) => Runtime::new()?.block_on(run::run(args)),
        Command::Release(namespaces) => Runtime::new()?.block_on(async {
            let client = kube::Client::try_default().await?;
            release::release(&client, &namespaces.scopes()).await
        }),
        Command::Crds { apply: true, .. } => Runtime::new()?
            .block_on(async { install::apply_crds(&kube::Client::try_default().await?).await }),
        Command::Crds { write: false, .. } => Ok(std::io::stdout()
            .lock()
            .write_all(crdgen::stream().as_bytes())?),
        Command::Crds { write: true, .. } => Ok(crdgen::write(Path::new("."))?),
        Command::Agent(command) => Ok(agent::run(command)?),
    }
}
