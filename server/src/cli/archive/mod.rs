//! `ballast archive`, `restore` and `history`: the arguments and the output of `archive/`.

mod args;
pub(super) mod history;
mod print;
mod prover;
mod prune;
pub(super) mod restore;
mod run;

use std::path::PathBuf;

use anyhow::Result;
use ballast_archive::bucket::Location;
use ballast_archive::layout::Name;
use ballast_archive::{clock, discover};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::cli::args::FormatArgs;
use crate::client;
use crate::tools::archive::{proof, restore::export};
use args::{BucketArgs, PointArgs, ReadArgs};
pub(super) use print::proof as print_proof;

/// An archiver's proof yields the processor to a member on the same machine.
const PROOF_NICENESS: i32 = 5;

/// Archives a store continuously, for point-in-time recovery
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Archives a running store until it is stopped, with retention and restore tests.
    Run(Box<run::Args>),
    /// Shows every archive and snapshot file below a folder, and what can be restored.
    List(List),
    /// Test-restores a base snapshot and the changes around it, and records the result.
    Verify(Verify),
    /// Deletes what has expired, as `run` does by itself.
    Prune(prune::Prune),
    /// Allows the deletion of an abandoned timeline, or of backups whose key is lost.
    Release(prune::Release),
    /// Writes the store at a point to a snapshot file in etcd's format.
    Export(Export),
}

#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// s3://BUCKET/FOLDER, gs://, az://, or a directory.
    url: Location,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    bucket: BucketArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code: 0 if the test passed, 1 if it failed or could not run.")]
pub(super) struct Verify {
    /// The archive.
    url: Location,
    /// The timeline. Defaults to the latest.
    #[arg(long)]
    timeline: Option<Name>,
    /// The base snapshot's file name, without the extension. Defaults to the newest.
    #[arg(long)]
    base: Option<Name>,
    #[command(flatten)]
    format: FormatArgs,
    /// Run at a low priority, and end with the parent process.
    #[arg(long, hide = true)]
    child: bool,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Export {
    /// The archive.
    url: Location,
    /// The file to create.
    file: PathBuf,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    read: ReadArgs,
}

pub(super) fn run(command: &Command) -> Result<String> {
    if matches!(command, Command::Verify(args) if args.child) {
        // Before any thread starts: each inherits its priority.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        rustix::process::nice(PROOF_NICENESS)?;
    }
    client::runtime()?.block_on(async {
        match command {
            Command::Run(args) => run::run(args).await.map(|()| String::new()),
            Command::List(args) => list(args).await,
            Command::Verify(args) => verify(args).await,
            Command::Prune(args) => prune::prune(args).await,
            Command::Release(args) => prune::release(args).await,
            Command::Export(args) => {
                let archive = args.read.open(&args.url).await?;
                let scratch = args.read.scratch_dir.as_deref();
                let restored = export(&archive, args.point.wish(), &args.file, scratch).await?;
                Ok(if args.format.is_json() {
                    print::json(&restored)
                } else {
                    print::restored("exported", &restored)
                })
            }
        }
    })
}

async fn list(args: &List) -> Result<String> {
    let bucket = args.bucket.open(&args.url)?;
    let listing = discover::discover(&bucket, clock::now()).await?;
    Ok(if args.format.is_json() {
        print::json(&listing)
    } else {
        print::listing(&listing, &bucket.uri(""))
    })
}

async fn verify(args: &Verify) -> Result<String> {
    let proof = match args.read.open(&args.url).await {
        Ok(archive) => {
            let scratch = args.read.scratch_or_temp();
            proof::prove(&archive, args.timeline, args.base, &scratch, clock::now).await?
        }
        Err(error) if error.is::<super::args::BadArgs>() => return Err(error),
        Err(error) => proof::could_not_run(&error, clock::now()),
    };
    print::proof(&proof, args.format.is_json())
}
