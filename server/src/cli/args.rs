//! The arguments that several tools take, and the error for wrong ones.
//!
//! Not here: the flags that connect a tool to a store (`connect.rs`).

use std::net::SocketAddr;

use anyhow::Result;
use ballast_api::MemberId;
use ballast_storage::backend::EngineKind;
pub(super) use ballast_text::duration::positive as duration;
use clap::{ValueEnum, ValueHint};

use crate::config::{Config, flags};
use crate::state::cluster;
use crate::tools::offline::target::Target;

/// The arguments are invalid or contradict each other, in a way that clap cannot see.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct BadArgs(pub(super) String);

/// Parses a tool's `--storage-engine`.
pub(super) fn storage_engine(name: &str) -> Result<EngineKind, String> {
    EngineKind::named(name).ok_or_else(|| {
        format!(
            "must be one of {}",
            EngineKind::ALL.map(EngineKind::extension).join(", ")
        )
    })
}

/// Parses a tool's `--listen`.
pub(super) fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let text = text.replace("localhost:", "127.0.0.1:");
    let any = if text.starts_with(':') { "0.0.0.0" } else { "" };
    format!("{any}{text}")
        .parse()
        .map_err(|_| "must be an address such as 127.0.0.1:2382")
}

// No doc comments on the groups, which clap would print as the description of each command.
#[derive(Debug, clap::Args)]
pub(super) struct FormatArgs {
    /// The format of the result.
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: Format,
    /// The same as -o json.
    #[arg(long, overrides_with = "output")]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

impl FormatArgs {
    pub(super) fn is_json(&self) -> bool {
        self.json || self.output == Format::Json
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct JsonLinesArgs {
    /// The format of the result, which is always JSON lines.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_parser = ["json"])]
    _output: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The new member")]
pub(super) struct TargetArgs {
    /// The data directory to create. Defaults to `NAME.etcd`.
    #[arg(long, default_value = "", hide_default_value = true, value_hint = ValueHint::DirPath)]
    data_dir: String,
    /// This member's name.
    #[arg(long, default_value = flags::NAME.default)]
    name: String,
    /// The members of the new cluster, as name=URL.
    #[arg(long, default_value = flags::INITIAL_CLUSTER.default)]
    initial_cluster: String,
    /// Makes the IDs of the new cluster and its members unique.
    #[arg(long, default_value = flags::INITIAL_CLUSTER_TOKEN.default)]
    initial_cluster_token: String,
    /// This member's peer URLs.
    #[arg(long, default_value = flags::INITIAL_ADVERTISE_PEER_URLS.default)]
    initial_advertise_peer_urls: String,
}

impl TargetArgs {
    /// Validates the flags by the server's rules.
    pub(super) fn resolve(&self) -> Result<Target> {
        let given = [
            (flags::NAME, &self.name),
            (flags::DATA_DIR, &self.data_dir),
            (flags::INITIAL_CLUSTER, &self.initial_cluster),
            (flags::INITIAL_CLUSTER_TOKEN, &self.initial_cluster_token),
            (
                flags::INITIAL_ADVERTISE_PEER_URLS,
                &self.initial_advertise_peer_urls,
            ),
        ];
        let words: Vec<String> = given
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(flag, value)| format!("--{}={value}", flag.name))
            .collect();
        let mut config = Config::load_for_tool(&words).map_err(anyhow::Error::msg)?;
        // Unlike a server, a tool does not derive the list from the member's name.
        if !self.initial_cluster.is_empty() {
            config
                .initial_cluster
                .text
                .clone_from(&self.initial_cluster);
        }
        let listed = config
            .initial_cluster
            .members()
            .map_err(anyhow::Error::msg)?;
        let members = cluster::founders(&listed, &config.initial_cluster_token);
        let own = members.iter().find(|member| member.name == config.name);
        Ok(Target {
            data_dir: config.data_dir,
            member_id: MemberId(own.map_or(0, |member| member.id)),
            members,
        })
    }
}
