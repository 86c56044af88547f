//! `ballast move`: the arguments of `migrate/kubeadm`.

use std::time::Duration;

use anyhow::Result;
use ballast_api::API_VERSION;

use super::args::duration;
use super::connect::if_set;
use super::output::print;
use crate::consensus::client;
use crate::tools::migrate::kubeadm::{self, Store};
use crate::tools::migrate::mirror::Monitor;

/// Moves the store of kubeadm's control-plane machines from etcd to Ballast, or back
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// On each machine: checks it, and waits for the cut-over to Ballast. One of them mirrors.
    Prepare {
        /// Ballast's stand-in for etcd's image. Defaults to the one of this release.
        #[arg(long, env = if_set("BALLAST_IMAGE"), hide_env = true)]
        image: Option<String>,
    },
    /// On the machine that mirrors: replaces the store. The other machines then join it.
    Cutover {
        /// Give up, and let the old store accept writes again, if the comparison takes this long.
        #[arg(long, default_value = "2m", value_parser = duration)]
        timeout: Duration,
    },
    /// On each machine: the same as `prepare`, for a cut-over to etcd.
    Back {
        /// etcd's image. Defaults to the one that this machine ran before it moved.
        #[arg(long)]
        image: Option<String>,
    },
    /// On each machine: deletes the old store's data and the way back.
    Finish,
}

pub(super) fn run(command: &Command) -> Result<String> {
    let monitor = &Monitor::new(print);
    client::runtime()?.block_on(Box::pin(async {
        match command {
            Command::Prepare { image } => {
                let release = env!("CARGO_PKG_VERSION");
                let own = format!("ballast.dev/etcd:{API_VERSION}-ballast.{release}");
                kubeadm::prepare(Store::Ballast, Some(image.clone().unwrap_or(own)), monitor).await
            }
            Command::Back { image } => kubeadm::prepare(Store::Etcd, image.clone(), monitor).await,
            Command::Cutover { timeout } => kubeadm::cut_over(*timeout, monitor).await,
            Command::Finish => kubeadm::finish().await,
        }
    }))
}
