//! `ballast mirror`: the arguments and the output of `migrate/mirror`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::args::{TargetArgs, duration};
use super::connect::ClientArgs;
use super::output::print;
use crate::client;
use crate::migrate::mirror::{self, Report};

/// Keeps a copy of a running etcd, with the same revisions, and cuts over to it
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Starts or resumes a mirror, and compares it with etcd until it is stopped.
    Run(Run),
    /// Prints the results of the comparisons. Fails unless there were some and all were equal.
    Report {
        /// The mirror's directory.
        #[arg(long)]
        data_dir: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Makes etcd refuse writes, and turns the mirror into a member's data directory.
    Cutover(Cutover),
}

#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// The mirror's directory, which becomes the new member's data directory.
    #[arg(long)]
    data_dir: PathBuf,
    /// The time between comparisons. Each makes etcd read its whole database.
    #[arg(long, default_value = "5m", value_parser = duration)]
    check_interval: Duration,
    #[command(flatten)]
    source: ClientArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Cutover {
    /// Give up, and let etcd accept writes again, once it has refused them for this long.
    #[arg(long, default_value = "2m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    source: ClientArgs,
}

pub(super) fn run(command: &Command) -> Result<String> {
    match command {
        Command::Run(args) => {
            let connect = async |failures| args.source.connect_from(failures).await;
            let run = mirror::run(&args.data_dir, args.check_interval, connect);
            Ok(client::runtime()?.block_on(run)?.to_string())
        }
        Command::Cutover(args) => {
            let target = args.target.resolve()?;
            let cut_over = mirror::cut_over(&target, args.timeout, args.source.connect());
            client::runtime()?.block_on(cut_over)
        }
        Command::Report { data_dir, json } => {
            let report = Report::find(data_dir)?;
            print(&if *json {
                report.to_json()
            } else {
                report.to_string()
            });
            report.verdict().map(|()| String::new())
        }
    }
}
