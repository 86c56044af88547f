//! `ballast archive run`: starts the archiver, and restarts it when its keys or credentials
//! change.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_archive::bucket::Location;
use ballast_archive::timeline::IDLE_INTERVAL;
use ballast_archive::{clock, keys};
use ballast_text::duration;
use clap::Args as _;
use rustix::fs::Mode;
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;

use super::args::{ReadArgs, RetentionArgs};
use super::prover::ChildProver;
use crate::cli::args::{BadArgs, address};
use crate::cli::connect::{ClientArgs, if_set};
use crate::runtime::signals;
use crate::serve::connections::tcp;
use crate::tools::archive::Archive;
use crate::tools::archive::run::status::Status;
use crate::tools::archive::run::{Archiver, Settings};
use crate::tools::archive::source::Members;
use crate::transport::net::status_port;

/// How long a stopping archiver tries to upload what it has read. The next one reads it again.
const DRAIN: Duration = Duration::from_secs(8);
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const TEXT_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each flag that is not for the connection can also be set as BALLAST_ARCHIVE_<FLAG>."
)]
pub(in crate::cli) struct Args {
    /// The store's own folder: s3://BUCKET/FOLDER, gs://, az://, or a directory.
    #[arg(long, value_name = "URL", env = if_set("BALLAST_ARCHIVE_TO"), hide_env = true)]
    #[arg(value_parser = place)]
    to: (Location, Option<String>),
    /// How often changes are uploaded, from 1s to 60s; off takes only base snapshots.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_INTERVAL"), hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "5s", value_parser = interval)]
    interval: Duration,
    /// How often a base snapshot is taken and tested. One is also taken when the changes outgrow
    /// the last snapshot.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_BASE_EVERY"), hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "6h", value_parser = duration::lenient)]
    base_every: Duration,
    #[command(flatten)]
    retention: RetentionArgs,
    /// The store's name in `ballast archive list`. Defaults to the folder's.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_NAME"), hide_env = true, value_parser = text)]
    name: Option<String>,
    /// Text to keep with each base snapshot, unencrypted.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_NOTE"), hide_env = true, value_parser = text)]
    note: Option<String>,
    /// A further public key that can decrypt, such as one whose secret key is kept offline.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_RECIPIENT"), hide_env = true)]
    #[arg(value_name = "AGE_KEY", value_delimiter = ',')]
    recipient: Vec<String>,
    /// Serve /state, /health, /livez and /metrics here, without TLS.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_LISTEN"), hide_env = true)]
    #[arg(value_name = "IP:PORT", value_parser = address)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// Returns a doubt about it too.
fn place(text: &str) -> Result<(Location, Option<String>), String> {
    Ok((text.parse()?, Location::doubt(text)))
}

/// One sentence for each of `variables` that looks like a setting, but is none.
fn unknown_variables(variables: impl Iterator<Item = String>) -> Vec<String> {
    let command = Args::augment_args(clap::Command::new(""));
    let flags = command.get_arguments().filter_map(clap::Arg::get_long);
    let known: Vec<_> = flags
        .map(|flag| flag.to_uppercase().replace('-', "_"))
        .collect();
    // Kubernetes sets these for a Service named ballast-archive.
    let is_link = |name: &str| name.contains("PORT") || name.contains("SERVICE_");
    let is_unknown = |name: &str| !known.iter().any(|flag| flag == name) && !is_link(name);
    variables
        .filter(|name| {
            name.strip_prefix("BALLAST_ARCHIVE_")
                .is_some_and(is_unknown)
        })
        .map(|name| format!("{name} is ignored: `ballast archive run --help` lists the settings"))
        .collect()
}

/// Zero stands for off.
fn interval(text: &str) -> Result<Duration, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(Duration::ZERO);
    }
    let interval = duration::lenient(text)?;
    let is_allowed = (Duration::from_secs(1)..=IDLE_INTERVAL).contains(&interval);
    is_allowed
        .then_some(interval)
        .ok_or_else(|| "must be from 1s to 60s, or off".to_owned())
}

fn text(text: &str) -> Result<String, String> {
    let fits = text.len() <= TEXT_BYTES_MAX;
    fits.then(|| text.to_owned())
        .ok_or_else(|| format!("must be at most {TEXT_BYTES_MAX} bytes"))
}

pub(super) async fn run(args: &Args) -> Result<()> {
    let settings = args.settings()?;
    args.client.check().await?;
    let mut files = args.file_digest();
    let mut archive = args.open()?;
    let status = Arc::new(Status::new(archive.bucket.uri(""), &settings));
    if let Some(address) = args.listen {
        let listener = tcp::listen_alone(address);
        let listener = listener.with_context(|| format!("listen on {address}"))?;
        tracing::info!(address = %listener.local_addr()?, "serving the archiver's state");
        tokio::spawn(status_port::serve(listener, Arc::clone(&status)));
    }
    if !archive.keys.encrypts() {
        tracing::warn!(
            "the archive is not encrypted, although it holds every secret of the store; give --identity"
        );
        // For the files of an archive in a directory.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    for doubt in &settings.doubts {
        tracing::warn!(doubt, "a setting of the archiver may not do what was meant");
    }
    let prover = ChildProver {
        archive: &args.to.0,
        read: &args.read,
    };
    let mut signal = std::pin::pin!(signals::stop_signal()?);
    loop {
        let archiver = Archiver {
            archive,
            source: Members::new(async |first| args.client.connect_from(first).await),
            settings: settings.clone(),
            status: Arc::clone(&status),
            prover: &prover,
            now: &clock::now,
        };
        let (stop, mut reloads) = (CancellationToken::new(), false);
        let stopping = async {
            tokio::select! {
                () = &mut signal => {}
                changed = args.files_changed(files) => (files, reloads) = (changed, true),
            }
            stop.cancel();
            tokio::time::sleep(DRAIN).await;
        };
        tokio::select! {
            ran = archiver.run(&stop) => ran?,
            () = stopping => tracing::warn!("stopping before the last changes are in the bucket"),
        }
        if !reloads {
            return Ok(());
        }
        tracing::info!("the key or the credentials have changed; reloading");
        archive = args.open()?;
    }
}

impl Args {
    fn settings(&self) -> Result<Settings> {
        for recipient in &self.recipient {
            keys::check_recipient(recipient).map_err(|why| BadArgs(why.to_string()))?;
        }
        if !self.recipient.is_empty() && self.read.identity.is_none() {
            let why = "--recipient needs --identity: the archiver reads its own archive, to continue and to test it";
            bail!(BadArgs(why.to_owned()));
        }
        let url = self.to.0.to_string();
        let folder = url
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let policy = self.retention.given();
        let variables = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        let mut doubts = unknown_variables(variables);
        doubts.extend(self.to.1.as_ref().map(|why| format!("--to: {why}")));
        doubts.extend(
            self.retention
                .doubt()
                .map(|why| why + "; until then, nothing expires"),
        );
        if policy.keep.is_some_and(|keep| keep < self.base_every) {
            let why = "--keep is shorter than --base-every, and a base snapshot stays until the next one is tested";
            doubts.push(why.to_owned());
        }
        Ok(Settings {
            doubts,
            interval: Some(self.interval).filter(|interval| !interval.is_zero()),
            base_every: self.base_every,
            policy,
            name: self.name.clone().unwrap_or_else(|| folder.to_owned()),
            note: self.note.clone(),
            replaces: self.retention.replaces.clone(),
        })
    }

    fn open(&self) -> Result<Archive> {
        let keys = self.read.keys(&self.recipient)?;
        let bucket = self.read.bucket.create(&self.to.0)?;
        Ok(Archive { bucket, keys })
    }

    /// A digest of the key file and the bucket's secrets. What cannot be read counts as empty.
    fn file_digest(&self) -> [u8; 32] {
        let secrets = self
            .read
            .bucket
            .bucket_secrets
            .iter()
            .flat_map(std::fs::read_dir);
        let mut paths: Vec<PathBuf> = secrets
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect();
        paths.extend(self.read.identity.clone());
        paths.retain(|path| path.is_file());
        paths.sort();
        let mut digest = Sha256::new();
        for path in paths {
            digest.update(Sha256::digest(std::fs::read(path).unwrap_or_default()));
        }
        digest.finalize().into()
    }

    /// Returns once the files have changed and are the same at two looks, so not while they are
    /// being written.
    async fn files_changed(&self, known: [u8; 32]) -> [u8; 32] {
        let mut last = known;
        loop {
            let pause = if last == known {
                FILE_CHECK_INTERVAL
            } else {
                FILE_CHECK_INTERVAL / 5
            };
            tokio::time::sleep(pause).await;
            let now = self.file_digest();
            if now == std::mem::replace(&mut last, now) && now != known {
                return now;
            }
        }
    }
}
