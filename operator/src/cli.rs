//! Defines the command line of `ballast-operator`.

use clap::{Parser, Subcommand};

use crate::agent::AgentCommand;
use crate::run::{Namespaces, RunArgs};

#[derive(Parser)]
#[command(version, about = "Operates Ballast stores on Kubernetes")]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run the operator.
    Run(RunArgs),
    /// Remove the operator's finalizers from all objects, after an uninstall.
    Release(Namespaces),
    /// Print the CRDs, write one file per kind, or apply them.
    Crds {
        /// Write to `crds/`, to the chart and to the manual, relative to the current directory.
        #[arg(long)]
        write: bool,
        /// Create or upgrade them in the cluster, unless they are from a newer release.
        #[arg(long, conflicts_with = "write")]
        apply: bool,
    },
    /// Take, restore or remove a backup; used by the operator's helper pods.
    #[command(subcommand)]
    Agent(AgentCommand),
}
