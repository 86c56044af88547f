//! The arguments that the archive's commands share: the bucket, the keys, the point and retention.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::ClusterId;
use ballast_archive::bucket::{Bucket, Location, Settings};
use ballast_archive::keys::Keys;
use ballast_archive::layout::{Name, Writer};
use ballast_archive::point::Point;
use ballast_archive::policy::GivenPolicy;
use ballast_archive::route::Wish;
use ballast_text::duration;

use crate::cli::args::BadArgs;
use crate::cli::connect::if_set;
use crate::tools::archive::Archive;
use crate::tools::archive::snapshot::Snapshot;

/// How long a restore or a proof outlasts a bucket that fails, once it has answered.
const PATIENCE: Duration = Duration::from_mins(2);
const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The bucket (or set the usual AWS_, GOOGLE_ or AZURE_ variables)")]
pub(in crate::cli) struct BucketArgs {
    /// A directory with one file for each variable or each key of a Secret.
    #[arg(long, value_name = "DIR", env = if_set("BALLAST_ARCHIVE_BUCKET_SECRETS"), hide_env = true)]
    pub(super) bucket_secrets: Option<PathBuf>,
    /// The section s3, gcs or azure of a StoreCluster, in place of the variables.
    #[arg(long, value_name = "JSON", env = if_set("BALLAST_ARCHIVE_BUCKET_SETTINGS"), hide_env = true)]
    pub(super) bucket_settings: Option<String>,
}

impl BucketArgs {
    fn parts(&self) -> Result<(Option<Settings>, &Path)> {
        let settings = self.bucket_settings.as_deref().map(serde_json::from_str);
        let settings = settings.transpose();
        let settings = settings.map_err(|why| BadArgs(format!("--bucket-settings: {why}")))?;
        Ok((
            settings,
            self.bucket_secrets.as_deref().unwrap_or(Path::new("")),
        ))
    }

    pub(super) fn open(&self, location: &Location) -> Result<Bucket> {
        let (settings, secrets) = self.parts()?;
        Ok(Bucket::open(location, settings.as_ref(), secrets)?)
    }

    pub(super) fn create(&self, location: &Location) -> Result<Bucket> {
        let (settings, secrets) = self.parts()?;
        Ok(Bucket::create(location, settings.as_ref(), secrets)?)
    }
}

/// What a command needs to read an archive's data.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ReadArgs {
    /// A file of age keys, as `age-keygen` writes it. The first encrypts, and all decrypt.
    #[arg(long, value_name = "FILE", env = if_set("BALLAST_ARCHIVE_IDENTITY"), hide_env = true)]
    pub(super) identity: Option<PathBuf>,
    /// The directory for temporary files, which take about three times a snapshot's size. Defaults
    /// to beside the result, or to $TMPDIR for a restore test or `history`.
    #[arg(long, value_name = "DIR", env = if_set("BALLAST_ARCHIVE_SCRATCH_DIR"), hide_env = true)]
    pub(in crate::cli) scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) bucket: BucketArgs,
}

impl ReadArgs {
    /// Fails quickly if the bucket cannot be reached at all, and is patient from then on.
    pub(in crate::cli) async fn open(&self, location: &Location) -> Result<Archive> {
        let (keys, bucket) = (self.keys(&[])?, self.bucket.open(location)?);
        bucket.children("").await?;
        let bucket = bucket.with_patience(PATIENCE);
        Ok(Archive { bucket, keys })
    }

    pub(super) fn keys(&self, recipients: &[String]) -> Result<Keys> {
        let Some(path) = &self.identity else {
            return Ok(Keys::default());
        };
        if path
            .to_string_lossy()
            .to_uppercase()
            .contains("AGE-SECRET-KEY-")
        {
            let why = "--identity takes the name of a file, not the key itself";
            return Err(BadArgs(why.to_owned()).into());
        }
        let unusable = || format!("cannot use the key file {}", path.display());
        let file = std::fs::File::open(path).with_context(unusable)?;
        let mut bytes = Vec::new();
        file.take(KEY_FILE_BYTES_MAX)
            .read_to_end(&mut bytes)
            .with_context(unusable)?;
        Keys::parse(&bytes, recipients).with_context(unusable)
    }

    /// The snapshot that `location` names, if it names a file or an object.
    pub(super) async fn snapshot(&self, location: &Location) -> Result<Option<Snapshot>> {
        if let Some(path) = location.directory() {
            return Ok(path.is_file().then(|| Snapshot::File(path.to_owned())));
        }
        let Some((folder, key)) = location.split() else {
            return Ok(None);
        };
        let bucket = self.bucket.open(&folder)?;
        let bytes = match bucket.size(key).await {
            Ok(bytes) => bytes.filter(|bytes| *bytes > 0),
            Err(error) if error.may_pass() => return Err(error.into()),
            // Credentials for an archive's folder alone may not ask about that name. Any other
            // lasting failure recurs when the folder is listed.
            Err(_) => None,
        };
        Ok(bytes
            .map(|bytes| Snapshot::Object(bucket.with_patience(PATIENCE), key.to_owned(), bytes)))
    }

    pub(super) fn scratch_or_temp(&self) -> PathBuf {
        self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir)
    }
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct PointArgs {
    /// latest, an age such as 10m-ago, a time such as 2027-01-05T14:02:00Z, or revision:N.
    #[arg(long, value_name = "POINT", default_value = "latest", value_parser = point)]
    #[arg(allow_hyphen_values = true)]
    at: (Point, bool),
    /// The timeline, if several contain that point.
    #[arg(long)]
    timeline: Option<Name>,
    /// The archiver whose segments are followed, if a timeline forks.
    #[arg(long)]
    writer: Option<Writer>,
}

/// Returns whether the point is absolute too.
fn point(text: &str) -> Result<(Point, bool), String> {
    let point = text.parse()?;
    let is_same_at_any_time = Point::parse(text, jiff::Timestamp::default()) == Ok(point);
    Ok((point, is_same_at_any_time && point != Point::Latest))
}

impl PointArgs {
    pub(in crate::cli) fn wish(&self) -> Wish {
        Wish {
            point: self.at.0,
            timeline: self.timeline,
            writer: self.writer,
        }
    }

    /// Whether the point is the same on every host, whenever the command runs.
    pub(in crate::cli) fn is_absolute(&self) -> bool {
        self.at.1
    }
}

/// In place of a `--keep` that could mean two things.
const KEEP_ALL: Duration = Duration::from_hours(3650 * 24);

#[derive(Debug, clap::Args)]
pub(super) struct RetentionArgs {
    /// How far back every second can be restored. Defaults to what the archive has recorded, or to
    /// 7d in a new archive.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_KEEP"), hide_env = true)]
    #[arg(value_name = "DURATION", value_parser = keep)]
    keep: Option<Keep>,
    /// Keep one base snapshot for each of the last N days. Defaults to the recorded number, or 0.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_KEEP_DAILY"), hide_env = true, value_name = "N")]
    keep_daily: Option<usize>,
    /// Keep one base snapshot for each of the last N weeks. Defaults to the recorded number, or 0.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_KEEP_WEEKLY"), hide_env = true, value_name = "N")]
    keep_weekly: Option<usize>,
    /// Confirms that this store replaces these clusters, whose timelines then expire. Each ID takes
    /// effect only once.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_REPLACES"), hide_env = true)]
    #[arg(value_name = "CLUSTER_ID", value_delimiter = ',', value_parser = cluster_id)]
    pub(super) replaces: Vec<String>,
    /// Run no restore tests, and let retention trust the newest base snapshot.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_NO_PROOFS"), hide_env = true)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    no_proofs: bool,
}

/// A duration, or why it is in doubt.
#[derive(Clone, Debug)]
struct Keep(Result<Duration, String>);

fn keep(text: &str) -> Result<Keep, String> {
    duration::lenient(text).map(|_| Keep(duration::retention(text)))
}

impl RetentionArgs {
    pub(super) fn given(&self) -> GivenPolicy {
        GivenPolicy {
            keep: self.keep.clone().map(|keep| keep.0.unwrap_or(KEEP_ALL)),
            daily: self.keep_daily,
            weekly: self.keep_weekly,
            needs_proof: !self.no_proofs,
        }
    }

    pub(super) fn doubt(&self) -> Option<String> {
        let why = self.keep.clone()?.0.err()?;
        Some(format!("--keep: {why}"))
    }
}

fn cluster_id(text: &str) -> Result<String, &'static str> {
    let id = u64::from_str_radix(text.trim().trim_start_matches("0x"), 16);
    let id =
        id.map_err(|_| "must be a hexadecimal cluster ID, as `ballast archive list` prints it")?;
    Ok(ClusterId(id).to_string())
}
