//! Runs `ballast history`, in a store's pod or on this machine, and streams the versions of keys.
//!
//! Values reach the plugin through `kubectl exec`, never through a pod's log, which the role `view`
//! may read and which is shipped elsewhere. A stream that is cut off ends with an error.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ballast_archive::point::Point;
use ballast_operator_core::cluster::build::pod::STORE_BINARY;
use clap::{ArgGroup, Args};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::place::Place;
use crate::output::note;
use crate::session::Session;

/// Far above the largest value that kube-apiserver writes.
const LINE_BYTES_MAX: u64 = 64 << 20;
const STDERR_BYTES_MAX: u64 = 64 << 10;
/// The server's advice names flags that the user of a StoreCluster cannot give.
const IN_A_POD: [(&str, &str); 2] = [
    (
        "--identity must hold",
        "the Secret in spec.backup.encryption.identitySecretRef must also hold",
    ),
    (
        "--archive URL reads older history",
        "Older history is only in an archive, which is read while the store's archiver runs and \
         without --ignore-archive",
    ),
];
/// How the command's lines of progress begin.
const PROGRESS: [&str; 4] = [
    "searching the ",
    "reading the ",
    "downloading the ",
    "unpacking the ",
];
const LOCAL: &str = "Without a StoreCluster, by a `ballast` program on this machine";

// The store is an optional first argument, so a command that flattens this and takes another needs
// `allow_missing_positional`. Not a doc comment, which clap would print as the command's.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("local").multiple(true).args(["endpoints", "archive"])))]
pub struct SourceArgs {
    /// The StoreCluster. Leave it out with --endpoints or --archive.
    #[arg(index = 1, required_unless_present = "local", conflicts_with = "local")]
    pub(crate) store: Option<String>,
    /// The --etcd-prefix of the kube-apiserver.
    #[arg(long, value_name = "PREFIX", default_value = "/registry")]
    etcd_prefix: String,
    /// Read only this timeline of the archive, if several timelines contain the point.
    #[arg(long)]
    timeline: Option<String>,
    /// The archiver whose segments are followed, if a timeline of the archive forks.
    #[arg(long)]
    writer: Option<String>,
    /// Read only the store's own history, as when the archive's bucket cannot be reached.
    #[arg(long, conflicts_with_all = ["local", "timeline", "writer"])]
    ignore_archive: bool,
    /// The client URLs of members, separated by commas.
    #[arg(long, value_name = "URLS", help_heading = LOCAL)]
    endpoints: Option<OsString>,
    /// CA bundle (PEM) to verify the members.
    #[arg(long, value_name = "FILE", conflicts_with = "store", help_heading = LOCAL)]
    cacert: Option<OsString>,
    /// Client certificate (PEM).
    #[arg(long, value_name = "FILE", conflicts_with = "store", help_heading = LOCAL)]
    cert: Option<OsString>,
    /// Key of the client certificate (PEM).
    #[arg(long, value_name = "FILE", conflicts_with = "store", help_heading = LOCAL)]
    key: Option<OsString>,
    /// The archive: an s3://, gs:// or az:// URL, or a directory.
    #[arg(long, value_name = "URL", help_heading = LOCAL)]
    archive: Option<OsString>,
    /// The file with the age keys of an encrypted archive.
    #[arg(long, value_name = "FILE", conflicts_with = "store", help_heading = LOCAL)]
    identity: Option<OsString>,
    /// The program.
    #[arg(long, value_name = "PATH", default_value = "ballast")]
    #[arg(conflicts_with = "store", help_heading = LOCAL)]
    ballast: PathBuf,
}

/// Where `ballast history` runs for one store.
pub struct Source {
    program: PathBuf,
    /// All arguments but those of the query.
    arguments: Vec<OsString>,
    /// The pod in which it runs, if not on this machine.
    place: Option<Place>,
    has_archive: bool,
    etcd_prefix: String,
    timeout: Duration,
}

/// Without `at`, the versions of the keys in the order of their revisions, starting with those
/// that were current at `since`. With it, the keys that existed there, in their order.
#[derive(Clone, Debug, Default)]
pub struct Query {
    pub keys: Vec<String>,
    /// The keys are prefixes.
    pub prefix: bool,
    /// A key must contain one of these, if there are any.
    pub contains: Vec<String>,
    pub since: Option<Point>,
    pub at: Option<Point>,
    /// Without either point: this many of the newest changes are enough.
    pub last: Option<u32>,
    /// Leaves each `value` empty.
    pub keys_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub revision: i64,
    /// None if the source does not know when the write was made.
    pub time: Option<Timestamp>,
    pub deleted: bool,
    /// A restore has brought this version back, or has removed the key.
    pub restored: bool,
    pub key: String,
    pub create_revision: i64,
    /// Of the value, also if that was not asked for.
    pub size: u64,
    pub value: Vec<u8>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    revision: i64,
    time: Option<String>,
    #[serde(rename = "type")]
    change: String,
    /// Absent for a key that is not UTF-8, which is no object's.
    key: Option<String>,
    create_revision: Option<i64>,
    size: Option<u64>,
    value_base64: Option<ByteString>,
    #[serde(default)]
    restored: bool,
}

/// The running command. Dropping it ends the command.
pub struct Versions<'a> {
    source: &'a Source,
    child: Child,
    stdout: BufReader<ChildStdout>,
    /// None once the command has ended.
    stderr: Option<JoinHandle<String>>,
    deadline: Instant,
}

impl SourceArgs {
    pub(super) fn is_local(&self) -> bool {
        self.endpoints.is_some() || self.archive.is_some()
    }

    /// Whether a flag names a file on this machine, which a command in a pod cannot read.
    pub(super) fn names_local_files(&self) -> bool {
        let files = [&self.cacert, &self.cert, &self.key, &self.identity];
        files.iter().any(|file| file.is_some())
    }

    /// The source on this machine, unless a StoreCluster is named. Each query may take `timeout`.
    pub fn local(&self, timeout: Duration) -> Option<Source> {
        if self.store.is_some() {
            return None;
        }
        let mut arguments = vec![OsString::from("history")];
        for (flag, value) in [
            ("--endpoints=", &self.endpoints),
            ("--cacert=", &self.cacert),
            ("--cert=", &self.cert),
            ("--key=", &self.key),
            ("--archive=", &self.archive),
            ("--identity=", &self.identity),
        ] {
            let joined = |value: &OsString| [flag.as_ref(), value.as_os_str()].join("".as_ref());
            arguments.extend(value.as_ref().map(joined));
        }
        arguments.extend(self.choices().map(OsString::from));
        Some(Source {
            program: self.ballast.clone(),
            arguments,
            place: None,
            has_archive: self.archive.is_some(),
            etcd_prefix: self.prefix(),
            timeout,
        })
    }

    pub(crate) async fn open(&self, session: &Session<'_>) -> Result<Source> {
        let timeout = session.options.timeout;
        if let Some(source) = self.local(timeout) {
            return Ok(source);
        }
        let store = session.store(self.store.as_deref().unwrap_or_default());
        let store = store.await?;
        let place = Place::choose(session, &store, self.ignore_archive).await?;

        let mut arguments = session.cluster_flags();
        let namespace = session.objects.namespace;
        let exec = ["exec", "-n", namespace, &place.pod, "-c", place.container];
        arguments.extend(exec.map(str::to_owned));
        arguments.extend(place.certificate.is_some().then(|| "--stdin".to_owned()));
        arguments.extend(["--", STORE_BINARY, "history"].map(str::to_owned));
        arguments.extend(place.flags.iter().cloned().chain(self.choices()));
        Ok(Source {
            program: session.kubectl.to_owned(),
            arguments: arguments.into_iter().map(OsString::from).collect(),
            has_archive: place.has_archive,
            place: Some(place),
            etcd_prefix: self.prefix(),
            timeout,
        })
    }

    fn choices(&self) -> impl Iterator<Item = String> {
        let timeline = self.timeline.iter().map(|it| format!("--timeline={it}"));
        timeline.chain(self.writer.iter().map(|it| format!("--writer={it}")))
    }

    /// As kube-apiserver cleans it: a slash before it, and none after.
    fn prefix(&self) -> String {
        let parts = self.etcd_prefix.split('/').filter(|part| !part.is_empty());
        parts.flat_map(|part| ["/", part]).collect()
    }
}

impl Source {
    /// Without a slash at its end.
    pub fn etcd_prefix(&self) -> &str {
        &self.etcd_prefix
    }

    /// Without one, the history ends at the store's last compaction.
    pub fn has_archive(&self) -> bool {
        self.has_archive
    }

    pub fn read(&self, query: &Query) -> Result<Versions<'_>> {
        let is_open = self.has_archive && query.since.or(query.at).is_none();
        let (last, mut command) = (query.last.filter(|_| is_open), Command::new(&self.program));
        command
            .args(&self.arguments)
            .args(query.prefix.then_some("--prefix"))
            .args(query.contains.iter().map(|t| format!("--contains={t}")))
            .args(query.since.map(|point| format!("--since={point}")))
            .args(query.at.map(|point| format!("--at={point}")))
            .args(last.map(|count| format!("--last={count}")))
            .args(query.keys_only.then_some("--keys-only"))
            .arg("--")
            .args(&query.keys)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let hint = self.place.as_ref().map_or(" (see --ballast)", |_| "");
        let failed = || format!("cannot run {}{hint}", self.program.display());
        let mut child = command.spawn().with_context(failed)?;

        let mut stdin = child.stdin.take().expect("stdin is piped");
        if let Some(pem) = self
            .place
            .as_ref()
            .and_then(|place| place.certificate.clone())
        {
            // The write fails only if the command has ended, whose own error then says why.
            tokio::spawn(async move { stdin.write_all(pem.as_bytes()).await });
        }

        let stderr = child.stderr.take().expect("stderr is piped");
        let stderr = tokio::spawn(show_progress(stderr));
        Ok(Versions {
            source: self,
            stdout: BufReader::new(child.stdout.take().expect("stdout is piped")),
            child,
            stderr: Some(stderr),
            deadline: Instant::now() + self.timeout,
        })
    }

    fn failure(&self, stderr: &str) -> anyhow::Error {
        let place = match &self.place {
            Some(place) => format!("pod {}", place.pod),
            None => self.program.display().to_string(),
        };
        let lines = stderr
            .lines()
            .filter(|it| !it.starts_with("command terminated with"));
        let lines: Vec<_> = lines.map(|it| it.trim_start_matches("Error: ")).collect();
        let why = lines.join("\n").replace("the --archive", "the archive");
        let why = why.trim_start_matches("error: ");
        if why.contains("the archive does not hold that point") {
            return anyhow!("{why}; `history --since` begins with the oldest version that is kept");
        }

        let rewordings = IN_A_POD.iter().filter(|_| self.place.is_some());
        let why = rewordings.fold(why.to_owned(), |why, (flag, remedy)| {
            why.replace(flag, remedy)
        });
        let advice = if why.contains("--await-role") {
            "\nThe store is still closed; `kubectl ballast status STORE` says what opens it."
        } else {
            self.place.as_ref().map_or("", |place| &place.advice)
        };
        anyhow!("`ballast history` failed ({place}): {why}{advice}")
    }
}

/// Shows the lines of progress as they come, and returns the others.
async fn show_progress(stderr: ChildStderr) -> String {
    let (mut stderr, mut kept, mut line) = (BufReader::new(stderr), String::new(), Vec::new());
    while let Ok(1..) = (&mut stderr)
        .take(STDERR_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .await
    {
        let text = String::from_utf8_lossy(&line);
        if PROGRESS.iter().any(|start| text.starts_with(start)) {
            note(text.trim_end());
        } else if (kept.len() as u64) < STDERR_BYTES_MAX {
            kept += &text;
        }
        line.clear();
    }
    kept.trim().to_owned()
}

impl Versions<'_> {
    /// None once the command has succeeded.
    pub async fn next(&mut self) -> Result<Option<Version>> {
        let timeout = self.source.timeout;
        let next = tokio::time::timeout_at(self.deadline, self.advance()).await;
        let advice = "give a later --since, or a longer --timeout";
        next.map_err(|_| anyhow!("reading the history took over {timeout:?}; {advice}"))?
    }

    async fn advance(&mut self) -> Result<Option<Version>> {
        let mut line = Vec::new();
        let mut bounded = (&mut self.stdout).take(LINE_BYTES_MAX);
        bounded.read_until(b'\n', &mut line).await?;
        if line.ends_with(b"\n") {
            let version = parse(&line).context("cannot read the output of `ballast history`")?;
            return Ok(Some(version));
        }
        if line.len() as u64 == LINE_BYTES_MAX {
            bail!("a value is too large to be a Kubernetes object");
        }
        let Some(stderr) = self.stderr.take() else {
            return Ok(None);
        };
        let (status, stderr) = (self.child.wait().await?, stderr.await?);
        if !status.success() {
            let why = Some(stderr).filter(|text| !text.is_empty());
            return Err(self.source.failure(&why.unwrap_or(status.to_string())));
        }
        if !line.is_empty() {
            bail!("the output of `ballast history` is cut off");
        }
        if !stderr.is_empty() {
            note(&stderr);
        }
        Ok(None)
    }
}

fn parse(line: &[u8]) -> Result<Version> {
    let line: Line = serde_json::from_slice(line)?;
    Ok(Version {
        revision: line.revision,
        time: line.time.map(|time| time.parse()).transpose()?,
        deleted: line.change == "DELETE",
        restored: line.restored,
        key: line.key.unwrap_or_default(),
        create_revision: line.create_revision.unwrap_or_default(),
        size: line.size.unwrap_or_default(),
        value: line.value_base64.unwrap_or_default().0,
    })
}
