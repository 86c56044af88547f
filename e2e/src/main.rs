//! Parses the command line of `ballast-e2e`, which most Makefile targets call.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use ballast_e2e::faults::power_cut_fs;
use ballast_e2e::host::{packages, paths, tools};
use ballast_e2e::kubernetes::control_plane::StoreKind;
use ballast_e2e::kubernetes::{forward, node_init, provisioner};
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::released;
use ballast_e2e::up::{self, UpOptions};
use ballast_e2e::{diff, nemesis, planted, upstream};
use ballast_e2e::{images, suites};
use clap::{Parser, Subcommand};

/// Runs Ballast's test cluster and suites on one machine.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a two-node Kubernetes with the operator and a sample cluster on it.
    Up {
        /// Names the cluster; several can run side by side.
        #[arg(long, default_value = "up")]
        name: String,
        /// kube-apiserver's store: `ballast` or `etcd`.
        #[arg(long, default_value = "ballast")]
        store: String,
        /// The server to use for `ballast`; by default the release build's.
        #[arg(long)]
        store_binary: Option<PathBuf>,
        /// Stop when the cluster itself is ready.
        #[arg(long)]
        without_operator: bool,
    },
    /// Stop a cluster and delete its state.
    Down {
        #[arg(long, default_value = "up")]
        name: String,
    },
    /// List a cluster's processes.
    Status {
        #[arg(long, default_value = "up")]
        name: String,
    },
    /// Run the suites beyond `cargo test`.
    Test(suites::Args),
    /// Name the candidate or a mend in a record of the suites, or check that record.
    Record(suites::record_commands::Args),
    /// Run another project's suite against the server under test.
    Peers(upstream::Args),
    /// Run Kubernetes' integration tests on real etcd and on the server under test.
    K8sIntegration(upstream::kubernetes::Args),
    /// Run Kubernetes' conformance tests of the API machinery on both.
    K8sConformance(upstream::kubernetes::Args),
    /// Run the same random scripts on real etcd and on the server under test.
    Diff(diff::Args),
    /// Plant the bugs of `e2e/planted`, one at a time, and report which tests catch them.
    Planted(planted::Args),
    /// Inject faults into a cluster under load, and check the clients' histories.
    Nemesis(nemesis::Args),
    /// Build or install the named Go tools, or all of them.
    Tools { names: Vec<String> },
    /// Build the server of an earlier release, and print its path.
    Released { commit: String },
    /// Install the packages a node needs.
    Packages,
    /// Install the packages and tools that `up` needs.
    Prepare,
    /// Write the image archives of the server and the operator to a directory.
    Images { directory: PathBuf },
    /// Mount a file system that can drop unsynced writes.
    #[command(hide = true)]
    PowerCutFs(power_cut_fs::Args),
    #[command(hide = true)]
    NodeInit { spec: PathBuf },
    #[command(hide = true)]
    Provision(provisioner::Provisioner),
    #[command(hide = true)]
    Forward {
        #[arg(long)]
        namespace: PathBuf,
        #[arg(long)]
        listen: SocketAddr,
        #[arg(long)]
        to: SocketAddr,
    },
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(&format!("ballast-e2e: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Up {
            name,
            store,
            store_binary,
            without_operator,
        } => {
            let store = match (store.as_str(), store_binary) {
                ("etcd", None) => StoreKind::Etcd,
                ("ballast", Some(path)) => StoreKind::Ballast(path),
                ("ballast", None) => StoreKind::Ballast(paths::server_binary()),
                _ => {
                    anyhow::bail!("--store is `ballast`, with or without --store-binary, or `etcd`")
                }
            };
            let runtime = tokio::runtime::Runtime::new()?;
            runtime.block_on(up::up(UpOptions {
                name,
                store,
                operator: !without_operator,
            }))
        }
        Command::Down { name } => up::down(&name),
        Command::Status { name } => up::status(&name),
        Command::Test(arguments) => suites::run(&arguments),
        Command::Record(arguments) => suites::record_commands::run(&arguments),
        Command::Peers(arguments) => upstream::run(&arguments),
        Command::K8sIntegration(arguments) => upstream::kubernetes::integration::run(&arguments),
        Command::K8sConformance(arguments) => upstream::kubernetes::conformance::run(&arguments),
        Command::Diff(arguments) => tokio::runtime::Runtime::new()?.block_on(diff::run(&arguments)),
        Command::Planted(arguments) => planted::run(&arguments),
        Command::Nemesis(arguments) => nemesis::run(&arguments),
        Command::Tools { names } => {
            let progress = Progress::new();
            let all = tools::names();
            let named: Vec<&str> = names.iter().map(String::as_str).collect();
            tools::ensure(if named.is_empty() { &all } else { &named }, &progress)
        }
        Command::Released { commit } => {
            let server = released::server(&commit)?;
            Ok(writeln!(std::io::stdout(), "{}", server.path.display())?)
        }
        Command::Packages => packages::ensure_node(),
        Command::Prepare => up::prepare(&Progress::new()),
        Command::Images { directory } => {
            for archive in images::export(&directory)? {
                say(&archive.display().to_string());
            }
            Ok(())
        }
        Command::PowerCutFs(arguments) => power_cut_fs::run(&arguments),
        Command::NodeInit { spec } => node_init::run(&spec),
        Command::Provision(provisioner) => {
            tracing_subscriber::fmt()
                .with_writer(std::io::stderr)
                .init();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(provisioner.run())
        }
        Command::Forward {
            namespace,
            listen,
            to,
        } => forward::run(&namespace, listen, to),
    }
}
