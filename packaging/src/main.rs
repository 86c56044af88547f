//! Parses the command line of `ballast-packaging`, which `make images` calls.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Result;
use ballast_packaging::{write_products, write_stand_ins};
use clap::Parser;

/// Packs compiled programs into container image archives, and prints the archives' paths.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Write the images of the store and the operator.
    Products {
        server: PathBuf,
        operator: PathBuf,
        directory: PathBuf,
    },
    /// Write the images that stand in for etcd's, without and with a shell.
    StandIns {
        server: PathBuf,
        etcdctl: PathBuf,
        directory: PathBuf,
    },
}

fn main() -> Result<()> {
    let archives = match Command::parse() {
        Command::Products {
            server,
            operator,
            directory,
        } => write_products(&server, &operator, &directory)?,
        Command::StandIns {
            server,
            etcdctl,
            directory,
        } => write_stand_ins(&server, &etcdctl, &directory)?,
    };
    for archive in archives {
        writeln!(std::io::stdout(), "{}", archive.display())?;
    }
    Ok(())
}
