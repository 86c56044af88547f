//! `ballast move`: the arguments of `migrate/kubeadm`.

use std::time::Duration;

use anyhow::Result;
use ballast_api::API_VERSION;

use super::args::duration;
use super::connect::if_set;
use super::output::print;
use crate::client;
use crate::tools::migrate::kubeadm::{self, Request, Store};
use crate::tools::migrate::mirror::Monitor;

/// Moves the store of kubeadm's control-plane machines from etcd to Ballast, or back
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// On each machine: checks it, and waits for the cut-over to Ballast. One machine mirrors.
    Prepare {
        /// Ballast's drop-in replacement for etcd's image. Defaults to the one of this release.
        #[arg(long, env = if_set("BALLAST_IMAGE"), hide_env = true)]
        image: Option<String>,
        #[command(flatten)]
        rehearsal: Rehearsal,
    },
    /// On the machine that mirrors: replaces the store. The other machines then join it.
    Cutover {
        /// Give up, and let the old store accept writes again, if the comparison takes this long.
        #[arg(long, default_value = "2m", value_parser = duration)]
        timeout: Duration,
        #[command(flatten)]
        rehearsal: Rehearsal,
    },
    /// On each machine: the same as `prepare`, for a cut-over to etcd.
    Back {
        /// etcd's image. Defaults to the one that this machine ran before it moved.
        #[arg(long)]
        image: Option<String>,
        #[command(flatten)]
        rehearsal: Rehearsal,
    },
    /// On each machine: deletes the old store's data and the rollback copy.
    Finish,
}

#[derive(Debug, clap::Args)]
pub(super) struct Rehearsal {
    /// For emergencies: do not try the new member before the old one stops.
    #[arg(long)]
    skip_rehearsal: bool,
}

pub(super) fn run(command: &Command) -> Result<String> {
    let monitor = &Monitor::new(print);
    client::runtime()?.block_on(Box::pin(async {
        match command {
            Command::Prepare { image, rehearsal } => {
                let release = env!("CARGO_PKG_VERSION");
                let own = format!("ballast.dev/etcd:{API_VERSION}-ballast.{release}");
                let request = Request {
                    to: Store::Ballast,
                    image: Some(image.clone().unwrap_or(own)),
                    skips_rehearsal: rehearsal.skip_rehearsal,
                };
                kubeadm::prepare(&request, monitor).await
            }
            Command::Back { image, rehearsal } => {
                let request = Request {
                    to: Store::Etcd,
                    image: image.clone(),
                    skips_rehearsal: rehearsal.skip_rehearsal,
                };
                kubeadm::prepare(&request, monitor).await
            }
            Command::Cutover { timeout, rehearsal } => {
                kubeadm::cut_over(*timeout, rehearsal.skip_rehearsal, monitor).await
            }
            Command::Finish => kubeadm::finish().await,
        }
    }))
}
