//! Parses the command line of `ballast-packaging`, which `make images` calls.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Result;
use ballast_packaging::platform::Platform;
use ballast_packaging::{index, write_products, write_stand_ins};
use clap::{Parser, Subcommand};

/// Packs compiled programs into container image archives, and prints the archives' paths.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    platform: Platform,
    /// The script that prints the licence notices of an image's contents.
    #[arg(long, default_value = "packaging/notices")]
    notices: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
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
    /// Join one image's archives in an OCI layout with one index, and print their architectures.
    Join {
        layout: PathBuf,
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
}

fn main() -> Result<()> {
    let Arguments {
        platform,
        notices,
        command,
    } = Arguments::parse();
    let archives = match command {
        Command::Products {
            server,
            operator,
            directory,
        } => write_products(&platform, &server, &operator, &notices, &directory)?,
        Command::StandIns {
            server,
            etcdctl,
            directory,
        } => write_stand_ins(&platform, &server, &etcdctl, &notices, &directory)?,
        Command::Join { layout, archives } => {
            let architectures = index::join(&archives, &layout)?.join(" and ");
            return Ok(writeln!(std::io::stdout(), "{architectures}")?);
        }
    };
    for archive in archives {
        writeln!(std::io::stdout(), "{}", archive.display())?;
    }
    Ok(())
}
