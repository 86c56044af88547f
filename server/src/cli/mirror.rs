//! `ballast mirror`: the arguments and the output of `migrate/mirror`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::ClusterId;
use ballast_text::slow::milliseconds;

use super::args::{FormatArgs, TargetArgs, address, duration};
use super::connect::ClientArgs;
use super::output::print;
use super::successor::SuccessorArgs;
use crate::client::{self, Endpoints};
use crate::config::QUOTA_BYTES_DEFAULT;
use crate::serve::connections::tcp;
use crate::tools::migrate::mirror::back::WayBack;
use crate::tools::migrate::mirror::inward::Inward;
use crate::tools::migrate::mirror::inward::own_store::Owner;
use crate::tools::migrate::mirror::{Monitor, Options, Plan, Report, Stop, Successor, watch};
use crate::tools::migrate::rehearsal::child;
use crate::tools::offline::syncs;
use crate::tools::offline::target::Target;
use crate::transport::net::status_port::{self, Pages as _};

/// Keeps a copy of a running store, with the same revisions, and cuts over to it
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Starts or resumes a mirror, and compares it with etcd until it is stopped.
    Run(Run),
    /// Prints the results of the comparisons. Fails unless there were some and all were equal.
    Report {
        /// The mirror's directory.
        #[arg(long)]
        data_dir: PathBuf,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Makes etcd refuse writes, and turns the mirror into a member's data directory.
    Cutover(Cutover),
    /// Keeps a directory that plain etcd opens, seconds behind a running Ballast.
    Back(Back),
    /// Reports at --listen whether a store answers again after its cut-over.
    Watch(Watch),
    /// Runs a program that is killed when its parent ends.
    #[command(hide = true)]
    Child {
        #[arg(long)]
        prelude: Option<String>,
        words: Vec<OsString>,
    },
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
    pod: PodArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Cutover {
    #[command(flatten)]
    how: CutoverArgs,
    #[command(flatten)]
    pod: PodArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    successor: SuccessorArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("dry_run", |it| it.requires("cutover")))]
#[command(mut_arg("await_stop", |it| it.requires("cutover")))]
pub(super) struct Back {
    /// Start this etcd program on a scratch copy of each base snapshot, and compare its hash.
    #[arg(long, value_name = "ETCD")]
    prove_with: Option<PathBuf>,
    /// Make Ballast refuse writes, and complete the directory.
    #[arg(long)]
    cutover: bool,
    #[command(flatten)]
    how: CutoverArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    successor: SuccessorArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Watch {
    /// The old store's cluster ID, as `mirror report` prints it.
    #[arg(long, value_parser = |text: &str| u64::from_str_radix(text, 16).map(ClusterId))]
    source_cluster_id: ClusterId,
    #[command(flatten)]
    source: SourceArgs,
}

// No doc comments on these, which clap would print as the description of each command.
#[derive(Debug, clap::Args)]
struct CutoverArgs {
    /// Only print the plan, and fail if --await-stop would refuse it. The mirror may be running.
    #[arg(long)]
    dry_run: bool,
    /// Finish only when no member of the source answers. --endpoints must lead to each of them.
    #[arg(long)]
    await_stop: bool,
    /// The names of members that have stopped for good, separated by commas.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    stopped: Vec<String>,
    /// Give up, and let the source accept writes again, once it has refused them for this long.
    #[arg(long, default_value = "2m", value_parser = duration)]
    timeout: Duration,
    /// The quota that the new store will have, unless --server-command or --server-file is given.
    #[arg(long, default_value_t = QUOTA_BYTES_DEFAULT.cast_unsigned())]
    #[arg(value_name = "SIZE", value_parser = ballast_text::size::parse)]
    quota_backend_bytes: u64,
}

#[derive(Debug, clap::Args)]
struct PodArgs {
    /// Run as the operator's pod for this StoreCluster: succeed only once the data is cut over.
    #[arg(
        long,
        hide = true,
        value_name = "NAMESPACE/NAME/UID",
        requires = "result_file"
    )]
    owner: Option<Owner>,
    /// Write the last state to this file then.
    #[arg(long, hide = true, requires = "owner")]
    result_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The source")]
struct SourceArgs {
    /// Serve /state, /health, /livez and /metrics at this address, without TLS.
    #[arg(long, value_name = "IP:PORT", value_parser = address, help_heading = None)]
    listen: Option<SocketAddr>,
    /// A folder with ca.crt, tls.crt and tls.key, or user and password, in place of those flags.
    #[arg(long, value_name = "DIR")]
    credentials_dir: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

impl CutoverArgs {
    fn options(&self, for_operator: bool, successor: Successor) -> Options {
        let quota_bytes = match &successor {
            Successor::Known(new) => new.settings.quota_bytes(),
            Successor::Unknown { .. } | Successor::OfCaller => self.quota_backend_bytes,
        };
        let stopped = self.stopped.iter().map(|name| name.trim().to_owned());
        Options {
            timeout: self.timeout,
            stop: if self.await_stop || self.dry_run {
                Stop::Awaited
            } else {
                Stop::Unchecked
            },
            stopped: stopped.filter(|name| !name.is_empty()).collect(),
            quota_bytes,
            for_operator,
            successor,
        }
    }
}

async fn print_plan(target: &Target, endpoints: &Endpoints, options: &Options) -> Result<String> {
    let mut plan = Plan::rehearsed(target, endpoints, options).await?;
    let measured = syncs::measure(&target.data_dir)?.context("the disk hangs")?;
    let [median, p99] = [measured.median_us, measured.p99_us].map(milliseconds);
    let text = format!("median {median}, p99 {p99}; `ballast doctor` judges that");
    plan.add_row("fsync", text);

    print(&plan.to_string());
    plan.verdict()?;
    Ok("nothing speaks against the cut-over, and nothing was changed\n".to_owned())
}

impl PodArgs {
    fn inward<'a>(&'a self, endpoints: &'a Endpoints, monitor: &'a Monitor) -> Inward<'a> {
        let owner = self.owner.as_ref();
        Inward {
            endpoints,
            monitor,
            owner,
        }
    }
}

impl SourceArgs {
    fn client(&self) -> Result<ClientArgs> {
        Ok(match &self.credentials_dir {
            Some(dir) => self.client.with_files_of(dir)?,
            None => self.client.clone(),
        })
    }

    /// Runs `work` while the port of `--listen` is served.
    fn with(
        &self,
        work: impl AsyncFnOnce(&Endpoints, &Monitor) -> Result<String>,
    ) -> Result<String> {
        client::runtime()?.block_on(Box::pin(async {
            let endpoints = self.client()?.resolve().await?;
            let monitor = Arc::new(Monitor::new(print));
            if let Some(address) = self.listen {
                let listener = tcp::listen_alone(address);
                let listener = listener.with_context(|| format!("listen on {address}"))?;
                tracing::info!(address = %listener.local_addr()?, "serving the mirror's state");
                tokio::spawn(status_port::serve(listener, Arc::clone(&monitor)));
            }
            work(&endpoints, &monitor).await
        }))
    }
}

fn write_result(path: &Path, monitor: &Monitor) -> Result<String> {
    let written = std::fs::write(path, monitor.state_json());
    written.with_context(|| format!("write {}", path.display()))?;
    Ok(String::new())
}

pub(super) fn run(command: &Command) -> Result<String> {
    match command {
        Command::Run(args) => args.source.with(async |endpoints, monitor| {
            let (inward, interval) = (args.pod.inward(endpoints, monitor), args.check_interval);
            let Some(result) = &args.pod.result_file else {
                return Ok(inward.run(&args.data_dir, interval).await?.to_string());
            };
            inward.run_for_owner(&args.data_dir, interval).await?;
            write_result(result, monitor)
        }),
        Command::Cutover(args) => cut_over(args),
        Command::Back(args) => back(args),
        Command::Watch(args) => args.source.with(async |endpoints, monitor| {
            watch::run(args.source_cluster_id, endpoints, monitor).await?;
            Ok(String::new())
        }),
        Command::Report { data_dir, format } => {
            let report = Report::find(data_dir)?;
            print(&if format.is_json() {
                report.to_json()
            } else {
                report.to_string()
            });
            report.verdict().map(|()| String::new())
        }
        Command::Child { prelude, words } => child::execute(prelude.as_deref(), words),
    }
}

fn cut_over(args: &Cutover) -> Result<String> {
    let target = args.target.resolve()?;
    args.source.with(async |endpoints, monitor| {
        let own_program = std::env::current_exe().context("find this program")?;
        let successor = args
            .successor
            .resolve(&args.source.client()?, own_program)
            .await?;
        let options = args.how.options(args.pod.owner.is_some(), successor);

        let inward = args.pod.inward(endpoints, monitor);
        let others = target.advice_on_others();
        if args.how.dry_run {
            Ok(print_plan(&target, endpoints, &options).await? + &others)
        } else if let Some(result) = &args.pod.result_file {
            inward.cut_over_for_owner(&target, &options).await?;
            write_result(result, monitor)
        } else {
            Ok(inward.cut_over(&target, &options).await? + &others)
        }
    })
}

fn back(args: &Back) -> Result<String> {
    let target = args.target.resolve()?;
    args.source.with(async |endpoints, monitor| {
        let etcd = args.prove_with.clone().unwrap_or("etcd".into());
        let successor = args.successor.resolve(&args.source.client()?, etcd).await?;
        let mut options = args.how.options(false, successor);
        if options.stop == Stop::Unchecked {
            options.stop = Stop::ByCaller;
        }

        let way = WayBack {
            endpoints,
            monitor,
            target: &target,
            prove_with: args.prove_with.as_deref(),
            quota_bytes: options.quota_bytes,
        };
        if args.how.dry_run {
            print_plan(&target, endpoints, &options).await
        } else if args.cutover {
            way.cut_over(&options).await
        } else {
            Ok(way.run().await?.to_string())
        }
    })
}
