//! `ballast restore`: creates a member's data directory from an archive, a snapshot or a stopped
//! member.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use ballast_archive::bucket::Location;
use ballast_archive::point::Point;
use ballast_archive::report::{Restored, Source};
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::RestoreOptions;

use super::args::{PointArgs, ReadArgs};
use super::print;
use crate::cli::args::{BadArgs, FormatArgs, TargetArgs, storage_engine};
use crate::cli::output::print_error;
use crate::client;
use crate::config::data_dir::check_access;
use crate::config::nesting;
use crate::tools::archive::recover::{CandidateArchive, flag_for_all_hosts, recover};
use crate::tools::archive::restore::{Plan, Start, flags_for_all_hosts, restore};
use crate::tools::archive::scratch::DiskFull;
use crate::tools::archive::snapshot::{self, Snapshot};
use crate::tools::offline::check::LogEnd;
use crate::tools::offline::staging;
use crate::tools::offline::stopped::{Stopped, data_dir_at};
use crate::tools::offline::target::Target;

/// Creates a data directory from any point of an archive, from a snapshot, or from a stopped member
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(in crate::cli) struct Args {
    /// An archive or a snapshot file, which may be compressed or encrypted: s3://BUCKET/PATH,
    /// gs://, az://, or a path. Or the data directory of a member that survived a lost quorum,
    /// which is only read.
    #[arg(long, value_name = "URL")]
    from: Location,
    /// The survivor's WAL directory, if it is outside its data directory.
    #[arg(long, value_name = "DIR")]
    source_wal_dir: Option<PathBuf>,
    /// Restore this archive instead of the survivor, if it holds more of the same cluster.
    #[arg(long, value_name = "URL")]
    or_archive: Option<Location>,
    #[command(flatten)]
    point: PointArgs,
    /// The revision that the store starts at. Defaults to one that follows the clock, so that no
    /// revision is ever served twice.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..1 << 62))]
    revision: Option<i64>,
    /// Keep the archived revision and its history. Only for a copy that no client of the original
    /// will use.
    #[arg(long, conflicts_with = "revision")]
    keep_revision: bool,
    /// A revision that is known to have been served. The store starts above it, even if the clock
    /// is wrong.
    #[arg(long, value_name = "REVISION", conflicts_with = "keep_revision")]
    #[arg(value_parser = clap::value_parser!(i64).range(0..1 << 62))]
    above: Option<i64>,
    /// Record in the archive that the new store replaces the archived one. Not for a drill.
    #[arg(long)]
    take_over: bool,
    /// Accept a snapshot with a missing or wrong hash, such as a copy of etcd's member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// Disable authentication in the restored data. Users and roles are kept.
    #[arg(long)]
    disable_auth: bool,
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = storage_engine, default_value_t)]
    storage_engine: EngineKind,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

pub(in crate::cli) fn run(args: &Args) -> Result<String> {
    let member = args
        .target
        .resolve()
        .map_err(|error| BadArgs(error.to_string()))?;
    let above = args.above.unwrap_or(0);
    let start = match args.revision {
        Some(revision) if revision <= above => {
            bail!(BadArgs("--revision must be higher than --above".to_owned()))
        }
        Some(revision) => Start::At(revision),
        None if args.keep_revision => Start::Kept,
        None => Start::Floor { above },
    };
    let options = RestoreOptions {
        engine: args.storage_engine,
        disable_auth: args.disable_auth,
        ..RestoreOptions::default()
    };
    let plan = Plan {
        member: &member,
        start,
        options: &options,
        scratch: args.read.scratch_dir.as_deref(),
        takes_over: args.take_over,
    };

    // Only what exists tells which of the three kinds of source was meant.
    if let Some(path) = args.from.directory()
        && matches!(path.try_exists(), Ok(false))
    {
        bail!(
            "{} does not exist: --from takes a snapshot file, an archive or a data directory",
            path.display()
        );
    }

    args.from.directory().map_or(Ok(()), check_access)?;
    let survivor = args.from.directory().and_then(data_dir_at);
    let restored = client::runtime()?.block_on(async {
        if let Some(dir) = survivor {
            return args.recover(dir, plan).await;
        }
        ensure!(
            args.or_archive.is_none() && args.source_wal_dir.is_none(),
            "--or-archive and --source-wal-dir need a member's data directory as --from, but {} \
             has no folder `member`",
            args.from
        );
        match args.read.snapshot(&args.from).await? {
            Some(snapshot) => args.restore_snapshot(&snapshot, plan).await,
            None => args.restore(plan).await,
        }
    });
    let restored = restored.map_err(|error| match args.from.directory() {
        Some(dir) if survivor.is_none() && dir.is_dir() => name_missed_store(error, dir),
        _ => error,
    });
    let restored = restored.map_err(|error| DiskFull::ScratchOrData.advise(error))?;

    if args.format.is_json() {
        return Ok(print::json(&restored));
    }
    let (dir, revision) = (member.data_dir.display(), restored.start_revision);
    let (starts, archiver) = (
        format!("{dir} starts at revision {revision}"),
        advice(&restored),
    );
    if survivor.is_some() {
        let recovered = recovered(&restored);
        return Ok(format!(
            "{recovered}{starts}. Never start the old members again. {archiver}\n"
        ));
    }
    let drill = (restored.source == Source::Archive && !restored.is_confirmed)
        .then(|| format!(" If this is a drill, do not archive it to {}.", args.from));
    Ok(format!(
        "{}{starts}. If it replaces the original, stop that first. {archiver}{}\n",
        print::restored("restored", &restored),
        drill.unwrap_or_default(),
    ))
}

/// An archive may have a data directory in or around it, so that is named only after a failure.
fn name_missed_store(error: anyhow::Error, dir: &Path) -> anyhow::Error {
    match nesting::check_before_reading(dir) {
        Ok(()) => error,
        Err(missed) => error.context(format!("{missed} It was read as an archive")),
    }
}

/// How the archive learns that the new store is the successor.
fn advice(restored: &Restored) -> String {
    match &restored.replaces[..] {
        _ if restored.is_confirmed => "The archive has recorded it as the successor.".to_owned(),
        [] => {
            "Once it is archived, `ballast archive release` gives up an earlier history.".to_owned()
        }
        clusters => format!(
            "As the successor, its archiver needs --replaces={}.",
            clusters.join(",")
        ),
    }
}

impl Args {
    async fn restore(&self, plan: Plan<'_>) -> Result<Restored> {
        let (archive, wish) = (self.read.open(&self.from).await?, self.point.wish());
        let is_same_on_all = !matches!(plan.start, Start::Floor { .. }) && self.point.is_absolute();
        if plan.member.members.len() > 1 && !is_same_on_all {
            let scratch = self.read.scratch_or_temp();
            let flags = flags_for_all_hosts(&archive, wish, plan.start, &scratch).await?;
            bail!(on_every_host(plan.member, &flags));
        }
        restore(&archive, wish, plan).await
    }

    async fn restore_snapshot(&self, snapshot: &Snapshot, plan: Plan<'_>) -> Result<Restored> {
        let wish = self.point.wish();
        if wish.point != Point::Latest || wish.timeline.is_some() || wish.writer.is_some() {
            bail!(BadArgs(format!(
                "{} is a snapshot, which holds one point: --at, --timeline and --writer need an \
                 archive as --from",
                self.from
            )));
        }
        let (keys, checks_hash) = (self.read.keys(&[])?, !self.skip_hash_check);
        let restored = snapshot::restore(snapshot, &keys, checks_hash, plan).await?;
        restored.or_else(|flag| bail!(on_every_host(plan.member, &flag)))
    }

    async fn recover(&self, dir: &Path, plan: Plan<'_>) -> Result<Restored> {
        let wish = self.point.wish();
        let chooses = wish.timeline.is_some() || wish.writer.is_some();
        if wish.point != Point::Latest || (chooses && self.or_archive.is_none()) {
            bail!(BadArgs(format!(
                "{} is a member's data directory, which is restored to the end of its log: --at, \
                 --timeline and --writer need an archive as --from",
                dir.display()
            )));
        }
        staging::check_free(&plan.member.data_dir)?;
        let survivor = Stopped::open(dir, self.source_wal_dir.as_deref(), LogEnd::MayFallShort)?;
        if let Some(warning) = survivor.shortfall_warning() {
            print_error(&warning);
        }

        let mut candidate = None;
        if let Some(location) = &self.or_archive {
            let (archive, scratch) = (self.read.open(location).await, self.read.scratch_or_temp());
            candidate = Some(CandidateArchive::load(archive, &survivor, wish, &scratch).await?);
        }
        if plan.member.members.len() > 1 && matches!(plan.start, Start::Floor { .. }) {
            let flag = flag_for_all_hosts(&survivor, candidate.as_ref(), plan.start);
            bail!(on_every_host(plan.member, &flag));
        }
        recover(&survivor, candidate, plan).await
    }
}

fn on_every_host(member: &Target, flags: &str) -> String {
    format!(
        "each of the {} members must get the same data and the same revision. Restore one member \
         and add the others, or add these flags on every host: {flags}",
        member.members.len()
    )
}

fn recovered(restored: &Restored) -> String {
    let other = match (restored.source, restored.other_revision) {
        (Source::Archive, Some(revision)) => {
            format!("the archive is newer than the member, which ends at revision {revision}\n")
        }
        (_, Some(revision)) => {
            format!("the archive is not newer: it ends at revision {revision}\n")
        }
        (_, None) => String::new(),
    };
    format!(
        "{}{other}warning: writes after revision {} may have been acknowledged, and are lost\n",
        print::restored("recovered", restored),
        restored.revision,
    )
}
