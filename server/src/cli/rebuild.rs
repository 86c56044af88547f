//! `ballast rebuild`: reads a stopped member's own flags, and replaces its data with the leader's.

use anyhow::{Context as _, Result, bail};
use clap::{Args as _, FromArgMatches as _};

use super::args::BadArgs;
use super::connect::ClientArgs;
use crate::config::{Config, Stop, flags};
use crate::tools::offline::rebuild::rebuild;

const HELP: &str = "Replaces a stopped member's data with the leader's.

Usage: ballast rebuild <the member's own flags>

Pass --data-dir and any --wal-dir and TLS flags, or --config-file. ETCD_
variables are ignored. A majority of the stored member list must agree with the
leader. The ID, log and vote are kept. Afterwards start the member, and disarm
any CORRUPT alarm: etcdctl alarm disarm.

If clients need a certificate or a user, and the member has no peer certificate,
add the credentials for a snapshot: --user, or --cacert, --cert and --key, or
their ETCDCTL_ variables. The copy then comes from a client URL of the leader,
or from the one of --endpoints at which the leader answers.

Examples:
  ballast rebuild --data-dir /var/lib/ballast/default
";

pub(super) fn run(words: &[String]) -> Result<String> {
    let (member_flags, client_flags) = split_flags(words);
    let config = match Config::load_for_tool(&member_flags) {
        Ok(config) => config,
        Err(Stop::Help | Stop::Version) => return Ok(ballast_text::command_line::fit(HELP)),
        Err(why) => bail!(BadArgs(why.to_string())),
    };
    let client = parse_client(&client_flags)?.with_files_of_member(&config.client_tls);

    let as_client = async |advertised: &[String]| {
        let mut urls = Vec::new();
        if client.names_a_store() {
            urls = client.endpoints().await?;
        }
        urls.extend_from_slice(advertised);
        client.clone().with_endpoints(&urls).resolve().await
    };

    let dir = config.data_dir.display();
    let at = rebuild(&config, &as_client).with_context(|| format!("cannot rebuild {dir}"))?;
    Ok(format!(
        "rebuilt {dir} at log index {}; start the member, and disarm any CORRUPT alarm\n",
        at.index
    ))
}

fn client_parser() -> clap::Command {
    let command = clap::Command::new("ballast rebuild").no_binary_name(true);
    ClientArgs::augment_args(command)
}

/// Returns the member's flags, and then etcdctl's. A name that both have is the member's.
pub(super) fn split_flags(words: &[String]) -> (Vec<String>, Vec<String>) {
    let parser = client_parser();
    let (mut member_flags, mut client_flags) = (Vec::new(), Vec::new());

    let mut rest = words.iter().cloned();
    while let Some(word) = rest.next() {
        let name = word.split('=').next().unwrap_or_default();
        let name = name.strip_prefix("--").unwrap_or_default();
        let mut known = parser.get_arguments();
        match known.find(|flag| flag.get_long() == Some(name)) {
            Some(flag) if flags::find(name).is_none() => {
                let value_follows = !word.contains('=') && !flag.is_require_equals_set();
                client_flags.push(word);
                client_flags.extend(rest.by_ref().take(value_follows.into()));
            }
            _ => member_flags.push(word),
        }
    }
    (member_flags, client_flags)
}

fn parse_client(client_flags: &[String]) -> Result<ClientArgs, BadArgs> {
    let matches = client_parser().try_get_matches_from(client_flags);
    let parsed = matches.and_then(|matches| ClientArgs::from_arg_matches(&matches));
    parsed.map_err(|error| {
        // The rest of clap's text is a usage that lacks the member's flags.
        let text = error.to_string();
        let reason = text.split("\n\n").next().unwrap_or_default();
        let words: Vec<_> = reason.trim_prefix("error:").split_whitespace().collect();
        BadArgs(words.join(" "))
    })
}
