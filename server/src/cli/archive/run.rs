//! `ballast archive run`: starts the archiver, starts it anew when its keys or credentials change,
//! and runs its proofs as child processes, so that their memory and their failures are their own.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_archive::bucket::Location;
use ballast_archive::layout::Name;
use ballast_archive::report::Proof;
use ballast_archive::timeline::IDLE_INTERVAL;
use ballast_archive::{clock, keys};
use ballast_text::duration;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::args::{ReadArgs, RetentionArgs};
use crate::archive::run::status::Status;
use crate::archive::run::{Archiver, Prover, Settings, http};
use crate::archive::scratch::Scratch;
use crate::archive::source::Members;
use crate::archive::{Archive, proof};
use crate::cli::args::BadArgs;
use crate::cli::connect::{ClientArgs, if_set};
use crate::signals;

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
    to: Location,
    /// How often changes are uploaded, from 1s to 60s; off takes bases only.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_INTERVAL"), hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "5s", value_parser = interval)]
    interval: Duration,
    /// How often a base is taken and proved. One is also taken when the changes outgrow the last.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_BASE_EVERY"), hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "6h", value_parser = duration::lenient)]
    base_every: Duration,
    #[command(flatten)]
    retention: RetentionArgs,
    /// The store's name in `ballast archive list`. Defaults to the folder's.
    #[arg(long, env = if_set("BALLAST_ARCHIVE_NAME"), hide_env = true, value_parser = text)]
    name: Option<String>,
    /// Text to keep with each base, unencrypted.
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

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let text = text.replace("localhost:", "127.0.0.1:");
    let any = if text.starts_with(':') { "0.0.0.0" } else { "" };
    format!("{any}{text}")
        .parse()
        .map_err(|_| "must be an address such as 127.0.0.1:2382")
}

pub(super) async fn run(args: &Args) -> Result<()> {
    let settings = args.settings()?;
    args.client.check().await?;
    let mut files = args.file_digest();
    let mut archive = args.open()?;
    let status = Arc::new(Status::new(archive.bucket.uri(""), &settings));
    if let Some(address) = args.listen {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("listen on {address}"))?;
        tracing::info!(address = %listener.local_addr()?, "serving the archiver's state");
        tokio::spawn(http::serve(listener, Arc::clone(&status)));
    }
    if !archive.keys.encrypts() {
        tracing::warn!(
            "the archive is not encrypted, although it holds every secret of the store; give --identity"
        );
    }
    let mut signal = std::pin::pin!(signals::stop_signal()?);
    loop {
        let archiver = Archiver {
            archive,
            source: Members::new(async |first| args.client.connect_from(first).await),
            settings: settings.clone(),
            status: Arc::clone(&status),
            prover: args,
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
            let why = "--recipient needs --identity: the archiver reads its own archive, to continue and to prove it";
            bail!(BadArgs(why.to_owned()));
        }
        let url = self.to.to_string();
        let folder = url
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .unwrap_or_default();
        Ok(Settings {
            interval: Some(self.interval).filter(|interval| !interval.is_zero()),
            base_every: self.base_every,
            policy: self.retention.policy(),
            name: self.name.clone().unwrap_or_else(|| folder.to_owned()),
            note: self.note.clone(),
            replaces: self.retention.replaces.clone(),
        })
    }

    /// The archiver repeats requests itself, so that each failure is reported.
    fn open(&self) -> Result<Archive> {
        let keys = self.read.keys(&self.recipient)?;
        let bucket = self
            .read
            .bucket
            .create(&self.to)?
            .with_patience(Duration::ZERO);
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
        let mut paths: Vec<PathBuf> = secrets.flatten().flatten().map(|it| it.path()).collect();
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

    async fn prove_in_child(&self, timeline: Name) -> Result<Proof> {
        // Ours, so that it is removed even if the child is killed.
        let scratch = Scratch::new(&self.read.scratch_or_temp())?;
        // This name stays valid when a package upgrade replaces the program.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg0("ballast")
            .args(["archive", "verify", "--child", "--json"]);
        command.arg(format!("--timeline={timeline}"));
        command.arg("--scratch-dir").arg(scratch.path());
        let (read, bucket) = (&self.read, &self.read.bucket);
        command.envs(
            read.identity
                .iter()
                .map(|it| ("BALLAST_ARCHIVE_IDENTITY", it)),
        );
        command.envs(
            bucket
                .bucket_secrets
                .iter()
                .map(|it| ("BALLAST_ARCHIVE_BUCKET_SECRETS", it)),
        );
        command.envs(
            bucket
                .bucket_settings
                .iter()
                .map(|it| ("BALLAST_ARCHIVE_BUCKET_SETTINGS", it)),
        );
        command.arg("--").arg(self.to.to_string());
        let output = command
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await;
        let output = output.context("cannot start the proof")?;
        serde_json::from_slice(&output.stdout).map_err(|_| {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let last = stderr.lines().rfind(|line| line.starts_with("Error: "));
            let why = last.unwrap_or("it may have run out of memory");
            anyhow::anyhow!("the proof's process ended with {}: {why}", output.status)
        })
    }
}

impl Prover for Args {
    fn prove(&self, timeline: Name) -> LocalBoxFuture<'_, Proof> {
        let failed = |error| proof::could_not_run(&error, clock::now());
        self.prove_in_child(timeline)
            .unwrap_or_else(failed)
            .boxed_local()
    }
}
