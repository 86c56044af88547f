//! `ballast rebuild`: reads a stopped member's own flags, and replaces its data with the leader's.

use anyhow::{Context as _, Result, bail};

use super::args::BadArgs;
use crate::config::{Config, Stop};
use crate::tools::offline::rebuild::rebuild;

const HELP: &str = "Replaces a stopped member's data with the leader's.

Usage: ballast rebuild <the member's own flags>

Pass --data-dir and any --wal-dir and peer TLS flags, or --config-file. ETCD_
variables are ignored. A majority of the stored member list must agree with the
leader. The ID, log and vote are kept. Afterwards start the member, and disarm
any CORRUPT alarm: etcdctl alarm disarm.

Examples:
  ballast rebuild --data-dir /var/lib/ballast/default
";

pub(super) fn run(flags: &[String]) -> Result<String> {
    let config = match Config::load(flags, &[]) {
        Ok(config) => config,
        Err(Stop::Help | Stop::Version) => return Ok(ballast_text::command_line::fit(HELP)),
        Err(why) => bail!(BadArgs(why.to_string())),
    };
    let dir = config.data_dir.display();
    let at = rebuild(&config).with_context(|| format!("cannot rebuild {dir}"))?;
    Ok(format!(
        "rebuilt {dir} at log index {}; start the member, and disarm any CORRUPT alarm\n",
        at.index
    ))
}
