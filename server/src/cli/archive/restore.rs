//! `ballast restore`: creates a member's data directory from an archive, or from a stopped member.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use ballast_archive::bucket::Location;
use ballast_archive::point::Point;
use ballast_archive::report::{Restored, Source};
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::RestoreOptions;

use super::args::{PointArgs, ReadArgs};
use super::print;
use crate::archive::recover::{Rival, flag_for_all_hosts, recover};
use crate::archive::restore::{Start, flags_for_all_hosts, restore};
use crate::cli::args::{BadArgs, TargetArgs, storage_engine};
use crate::client;
use crate::offline::staging;
use crate::offline::stopped::{Stopped, data_dir_at};
use crate::offline::target::Target;

/// Creates a data directory from an archive at any time that it holds, or from a stopped member
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The archive: s3://BUCKET/FOLDER, gs://, az://, or a directory. Or the data directory of a
    /// member that survived a lost quorum, which is only read.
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
    /// Disable authentication in the restored data. Users and roles are kept.
    #[arg(long)]
    disable_auth: bool,
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = storage_engine, default_value_t)]
    storage_engine: EngineKind,
    /// Print JSON.
    #[arg(long)]
    json: bool,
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
    let survivor = args.from.directory().and_then(data_dir_at);
    let restored = client::runtime()?.block_on(async {
        match survivor {
            Some(dir) => args.recover(dir, start, &member).await,
            None => args.restore(start, &member).await,
        }
    })?;
    if args.json {
        return Ok(print::json(&restored));
    }
    let starts = format!(
        "{} starts at revision {}",
        member.data_dir.display(),
        restored.start_revision
    );
    if survivor.is_some() {
        return Ok(recovered(&restored, &starts));
    }
    Ok(format!(
        "{}{starts}. If it replaces the original, stop that first, and give the archiver \
         --replaces={}. If this is a drill, do not archive it to {}.\n",
        print::restored("restored", &restored),
        restored.cluster_id,
        args.from,
    ))
}

impl Args {
    fn options(&self) -> RestoreOptions {
        RestoreOptions {
            engine: self.storage_engine,
            disable_auth: self.disable_auth,
            ..RestoreOptions::default()
        }
    }

    async fn restore(&self, start: Start, member: &Target) -> Result<Restored> {
        ensure!(
            self.or_archive.is_none() && self.source_wal_dir.is_none(),
            "--or-archive and --source-wal-dir need a member's data directory as --from, but {} \
             has no folder `member`",
            self.from
        );
        let (archive, wish) = (self.read.open(&self.from).await?, self.point.wish());
        let is_same_on_all = !matches!(start, Start::Floor { .. }) && self.point.is_absolute();
        if member.members.len() > 1 && !is_same_on_all {
            let flags = flags_for_all_hosts(&archive, wish, start).await?;
            bail!(on_every_host(member, &flags));
        }
        let scratch = self.read.scratch_dir.as_deref();
        restore(&archive, wish, start, member, self.options(), scratch).await
    }

    async fn recover(&self, dir: &Path, start: Start, member: &Target) -> Result<Restored> {
        let wish = self.point.wish();
        if wish.point != Point::Latest
            || wish.timeline.is_some()
            || (wish.writer.is_some() && self.or_archive.is_none())
        {
            bail!(BadArgs(format!(
                "{} is a member's data directory, which is restored to the end of its log: --at, \
                 --timeline and --writer need an archive as --from",
                dir.display()
            )));
        }
        staging::check_free(&member.data_dir)?;
        let survivor = Stopped::open(dir, self.source_wal_dir.as_deref())?;
        let rival = match &self.or_archive {
            Some(location) => {
                let archive = self.read.open(location).await;
                Some(Rival::load(archive, &survivor, wish.writer).await?)
            }
            None => None,
        };
        if member.members.len() > 1 && matches!(start, Start::Floor { .. }) {
            let flag = flag_for_all_hosts(&survivor, rival.as_ref(), start);
            bail!(on_every_host(member, &flag));
        }
        let scratch = self.read.scratch_dir.as_deref();
        recover(&survivor, rival, start, member, self.options(), scratch).await
    }
}

fn on_every_host(member: &Target, flags: &str) -> String {
    format!(
        "each of the {} members must get the same data and the same revision. Restore one member \
         and add the others, or add these flags on every host: {flags}",
        member.members.len()
    )
}

fn recovered(restored: &Restored, starts: &str) -> String {
    let other = match (restored.source, restored.other_revision) {
        (Source::Archive, Some(revision)) => {
            format!("the archive is newer than the member, which ends at revision {revision}\n")
        }
        (Source::Directory, Some(revision)) => {
            format!("the archive is not newer: it ends at revision {revision}\n")
        }
        (_, None) => String::new(),
    };
    format!(
        "{}{other}warning: writes after revision {} may have been acknowledged, and are lost\n\
         {starts}. Never start the old members again. Give an archiver --replaces={}.\n",
        print::restored("recovered", restored),
        restored.revision,
        restored.cluster_id,
    )
}
