//! `kubectl ballast`: parses the command line, runs the command and prints its result.
//!
//! The plugin never changes a member itself. It records a request on a Kubernetes object
//! (`crd/labels.rs`), and watches the operator carry it out when that is safe.

mod accept_loss;
mod archive;
mod backup;
mod backups;
mod bucket;
mod clients;
pub mod completion;
mod confirm;
mod deployment;
mod erase;
mod fleet;
mod forward;
mod in_place;
mod live;
mod members;
mod move_in;
pub mod objects;
mod output;
mod platform;
mod problems;
mod proxy;
mod recover;
mod report;
mod restore;
mod room;
mod session;
mod shell;
mod sides;
mod status;
mod store_restore;
mod tool;
mod top;
mod verify;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use ballast_operator_core::objects::Objects;
use ballast_operator_core::quantity;
use ballast_text::command_line;
use clap::{ArgAction, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};

use self::objects::{diff, history, undelete};
use self::output::Format;
pub use self::proxy::readable_no_proxy;
use self::session::Session;

/// Each ends the help of the command that it runs.
pub const EXAMPLES: &[&str] = &[
    "kubectl ballast status prod",
    "kubectl ballast fleet -A",
    "kubectl ballast members prod -o json",
    "kubectl ballast top prod",
    "kubectl ballast move-leader prod",
    "kubectl ballast restart prod --timeout 30m",
    "kubectl ballast fence prod 2",
    "kubectl ballast unfence prod 2",
    "kubectl ballast defrag prod",
    "kubectl ballast replace prod 2",
    "kubectl ballast backup prod --name before-upgrade",
    "kubectl ballast backups prod",
    "kubectl ballast verify prod",
    "kubectl ballast restore prod --in-place --at 10m-ago",
    "kubectl ballast restore copy --from before-upgrade --size 16Gi",
    "kubectl ballast move prod --from https://etcd:2379 --secret etcd-client",
    "kubectl ballast move prod --cutover --stop statefulset/etcd",
    "kubectl ballast recover prod",
    "kubectl ballast accept-loss prod",
    "kubectl ballast erase prod --dry-run",
    "kubectl ballast history prod shop/deployment/web --since 2d",
    "kubectl ballast history prod --deleted",
    "kubectl ballast diff prod shop/deployment/web --from 1h",
    "kubectl ballast undelete prod namespace/shop --into tenant.kubeconfig",
    "kubectl ballast shell prod -- etcdctl endpoint status",
    "kubectl ballast report prod --logs",
];

/// Inspects and maintains Ballast stores.
#[derive(Debug, Parser)]
#[command(name = "kubectl-ballast", bin_name = "kubectl ballast", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
struct Options {
    /// Namespace of the store. Defaults to that of the context.
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// The kubeconfig context to use.
    #[arg(long, global = true)]
    context: Option<String>,
    /// Path of the kubeconfig file.
    #[arg(long, global = true)]
    kubeconfig: Option<PathBuf>,
    /// Print the result for programs.
    #[arg(short, long, global = true)]
    output: Option<Format>,
    /// Wait until the operator has carried out the request.
    #[arg(long, global = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "true", default_missing_value = "true")]
    wait: bool,
    /// How long to wait. The request stays in effect after a timeout.
    #[arg(long, global = true, default_value = "10m", value_parser = duration)]
    timeout: Duration,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a store's health, its problems and what to do about them.
    Status(status::StatusArgs),
    /// List stores with their space, compaction, archive and restore tests, worst first.
    Fleet(fleet::FleetArgs),
    /// List a store's members.
    Members(status::StatusArgs),
    /// Show which prefixes fill the store, and which clients write to it.
    Top(top::TopArgs),
    /// Make a member the leader; by default, any ready follower.
    MoveLeader {
        store: String,
        member: Option<String>,
    },
    /// Restart members one at a time; by default, all.
    Restart { store: String, members: Vec<String> },
    /// Stop a member and keep it stopped. It keeps its volume and its membership.
    Fence { store: String, member: String },
    /// Start a fenced member again.
    Unfence { store: String, member: String },
    /// Defragment members one at a time; by default, all.
    Defrag { store: String, members: Vec<String> },
    /// Replace a member by a new one with an empty volume.
    Replace { store: String, member: String },
    /// Take a backup, which retention never deletes.
    Backup {
        store: String,
        /// Name of the StoreBackup. Defaults to the store's name and a random suffix.
        #[arg(long)]
        name: Option<String>,
        /// Read this member, even if it is outvoted or has no quorum.
        #[arg(long)]
        member: Option<String>,
    },
    /// List what can be restored: a store's archive and backups, or all in a bucket.
    Backups(Box<backups::BackupsArgs>),
    /// Run a restore test of a store's archive or of a backup now.
    Verify(verify::VerifyArgs),
    /// Restore a backup or a point of an archive, in place or as a new store.
    Restore(Box<restore::RestoreArgs>),
    /// Move a running etcd or Ballast into a new store: mirror it, then cut over.
    Move(Box<move_in::MoveArgs>),
    /// Restart the store from what a lost quorum has left, or from one side of members that differ.
    Recover(recover::RecoverArgs),
    /// Give up the writes that a store has lost, and end the condition WritesLost.
    AcceptLoss(accept_loss::AcceptLossArgs),
    /// Erase the volumes, Secrets, backups and archive that a deleted store has left.
    Erase(Box<erase::EraseArgs>),
    /// List the versions of a Kubernetes object, print one of them, or list deletions.
    History(Box<history::HistoryArgs>),
    /// Show how a Kubernetes object in a store has changed.
    Diff(Box<diff::DiffArgs>),
    /// Bring back a deleted Kubernetes object with what it owned, a namespace, or a CRD.
    Undelete(Box<undelete::UndeleteArgs>),
    /// Open a local shell, or run a command, in which etcdctl reaches the store.
    Shell(shell::ShellArgs),
    /// Print a store's objects and events for a bug report, redacted.
    Report {
        store: String,
        /// Include the end of each pod's log. Logs may name keys and users.
        #[arg(long)]
        logs: bool,
    },
}

impl Command {
    /// The store that this command changes, if it changes one.
    fn changed_store(&self) -> Option<&String> {
        match self {
            Self::MoveLeader { store, .. }
            | Self::Restart { store, .. }
            | Self::Fence { store, .. }
            | Self::Unfence { store, .. }
            | Self::Defrag { store, .. }
            | Self::Replace { store, .. }
            | Self::Backup { store, .. } => Some(store),
            Self::Restore(args) => (!args.control.dry_run).then_some(&args.name),
            Self::Recover(args) => (!args.control.dry_run).then_some(&args.store),
            Self::Move(args) => (!args.dry_run).then_some(&args.name),
            Self::AcceptLoss(args) => Some(&args.store),
            Self::Erase(args) => (!args.dry_run).then_some(&args.name),
            Self::Undelete(args) => args.source.store.as_ref(),
            Self::Status(_)
            | Self::Fleet(_)
            | Self::Members(_)
            | Self::Top(_)
            | Self::Backups(_)
            | Self::Verify(_)
            | Self::History(_)
            | Self::Diff(_)
            | Self::Shell(_)
            | Self::Report { .. } => None,
        }
    }
}

impl Cli {
    /// The derived parser, with the examples and the paths that it shares with the server's tools.
    pub fn parser() -> clap::Command {
        command_line::complete(Self::command(), "kubectl ballast", EXAMPLES)
    }

    /// Reads the arguments of this process, and warns of ambiguous ones. Exits after printing the
    /// help or a mistake.
    pub fn of_process() -> Self {
        let mut parser = Self::parser();
        let matches = parser.try_get_matches_from_mut(std::env::args_os());
        let parsed = matches.and_then(|matches| {
            // A global option is found both before and behind its command.
            for doubt in BTreeSet::from_iter(command_line::doubts(&parser, &matches)) {
                output::note(&format!("warning: {doubt}"));
            }
            Self::from_arg_matches(&matches)
        });

        parsed.unwrap_or_else(|stop| {
            command_line::print(&stop);
            std::process::exit(stop.exit_code())
        })
    }

    /// A client for the Kubernetes cluster that kubectl would use with the same flags.
    pub async fn connect(&self) -> Result<Client> {
        let (path, context) = (&self.options.kubeconfig, &self.options.context);
        let config = load_config(path.as_ref(), context.as_ref()).await?;
        Ok(Client::try_from(config)?)
    }

    /// Runs a command that needs no Kubernetes, and so no kubeconfig. False for any other.
    pub async fn run_locally(&self, out: &mut dyn Write) -> Result<bool> {
        let timeout = self.options.timeout;
        let output = match &self.command {
            Command::History(args) if let Some(source) = args.source()?.local(timeout) => {
                history::history(&source, args).await?
            }
            Command::Diff(args) if let Some(source) = args.source.local(timeout) => {
                diff::diff(&source, args).await?
            }
            Command::Undelete(args) if let Some(source) = args.source.local(timeout) => {
                Box::pin(undelete::undelete(&source, args, timeout)).await?
            }
            _ => return Ok(false),
        };
        output.print(self.options.output, out)?;
        Ok(true)
    }

    /// Runs the command and writes its result to `out`. Progress goes to stderr. The program
    /// `kubectl` forwards ports to the members.
    pub async fn run(
        &self,
        client: &Client,
        kubectl: &Path,
        out: &mut dyn Write,
    ) -> Result<ExitCode> {
        let options = &self.options;
        let namespace = options
            .namespace
            .as_deref()
            .unwrap_or(client.default_namespace());
        let session = &Session {
            objects: Objects { client, namespace },
            options,
            kubectl,
        };

        // On stderr, so that programs read the same result as ever, and before anything changes.
        if let Some(store) = self.command.changed_store() {
            output::note(&format!("store {}", session.describe(store)));
        }
        let result = Box::pin(self.dispatch(session, out)).await;
        result.map_err(|error| anyhow!(session.scoped(&format!("{error:#}"))))
    }

    async fn dispatch(&self, session: &Session<'_>, out: &mut dyn Write) -> Result<ExitCode> {
        let options = &self.options;
        let output = match &self.command {
            Command::Status(args) => status::status(session, args).await,
            Command::Fleet(args) => fleet::fleet(session, args).await,
            Command::Members(args) => status::members(session, args).await,
            Command::Top(args) => top::top(session, args).await,
            Command::MoveLeader { store, member } => {
                members::move_leader(session, store, member.as_deref()).await
            }
            Command::Restart { store, members } => members::restart(session, store, members).await,
            Command::Fence { store, member } => members::fence(session, store, member, true).await,
            Command::Unfence { store, member } => {
                members::fence(session, store, member, false).await
            }
            Command::Defrag { store, members } => members::defrag(session, store, members).await,
            Command::Replace { store, member } => members::replace(session, store, member).await,
            Command::Backup {
                store,
                name,
                member,
            } => backup::backup(session, store, name.as_deref(), member.as_deref()).await,
            Command::Backups(args) => Box::pin(backups::backups(session, args)).await,
            Command::Verify(args) => Box::pin(verify::verify(session, args)).await,
            Command::Restore(args) if args.in_place => {
                Box::pin(in_place::restore(session, args)).await
            }
            Command::Restore(args) => restore::restore(session, args).await,
            Command::Move(args) => Box::pin(move_in::run(session, args)).await,
            Command::Recover(args) => Box::pin(recover::recover(session, args)).await,
            Command::AcceptLoss(args) => Box::pin(accept_loss::accept_loss(session, args)).await,
            Command::Erase(args) => Box::pin(erase::erase(session, args)).await,
            Command::History(args) => {
                Box::pin(async {
                    history::history(&args.source()?.open(session).await?, args).await
                })
                .await
            }
            Command::Diff(args) => {
                Box::pin(async { diff::diff(&args.source.open(session).await?, args).await }).await
            }
            Command::Undelete(args) => {
                let source = Box::pin(args.source.open(session)).await?;
                Box::pin(undelete::undelete(&source, args, options.timeout)).await
            }
            Command::Report { store, logs } => report::report(session, store, *logs).await,
            Command::Shell(args) => return shell::shell(session, args).await,
        };
        output?.print(options.output, out)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// The settings that kubectl would use with this kubeconfig and this context.
async fn load_config(path: Option<&PathBuf>, context: Option<&String>) -> Result<Config> {
    let options = KubeConfigOptions {
        context: context.cloned(),
        ..KubeConfigOptions::default()
    };
    let load = async {
        anyhow::Ok(match (path, context) {
            (Some(path), _) => {
                Config::from_custom_kubeconfig(Kubeconfig::read_from(path)?, &options).await?
            }
            (None, Some(_)) => Config::from_kubeconfig(&options).await?,
            (None, None) => Config::infer().await?,
        })
    };
    // These errors already quote their causes.
    let mut config = Box::pin(load).await.map_err(|error| anyhow!("{error}"))?;
    // A pod has no kubeconfig.
    let kubeconfig = path
        .map_or_else(Kubeconfig::read, Kubeconfig::read_from)
        .ok();
    config.proxy_url = proxy::choose(&config.cluster_url, kubeconfig.as_ref(), context)?;
    Ok(config)
}

/// Kubernetes takes deadlines in whole seconds.
fn duration(text: &str) -> Result<Duration, String> {
    match ballast_text::duration::parse(text)?.as_secs() {
        0 => Err("must be a duration of at least 1s, such as 90s or 1h30m".to_owned()),
        seconds => Ok(Duration::from_secs(seconds)),
    }
}

/// The size of a volume as a quantity. One that Kubernetes takes stays as it was typed.
fn volume_size(text: &str) -> Result<String, String> {
    let typed = Quantity(text.trim().to_owned());
    let (bytes, size) = if let Ok(bytes) = quantity::bytes(&typed) {
        (bytes, typed)
    } else {
        let bytes = i64::try_from(ballast_text::size::parse(text)?).unwrap_or(i64::MAX);
        (bytes, quantity::exact(bytes))
    };

    // To Kubernetes, `8` is eight bytes and `500m` is half of one.
    if bytes < 1 << 20 {
        let read = quantity::human(bytes);
        output::note(&format!(
            "warning: --size: {text:?} is read as {read}; write a size such as 500Mi or 8Gi"
        ));
    }
    Ok(size.0)
}
