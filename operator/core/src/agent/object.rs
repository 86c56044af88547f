//! Uploads, downloads and deletes the object that holds a backup.
//!
//! Not here: the requests and their repetition, which are in `ballast_archive::bucket`.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_archive::bucket::{
    Bucket, BucketError, Deletion, Location, Settings, Upload, is_valid_key,
};
use ballast_archive::pack::create_private;
use clap::{ArgGroup, Args};
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use super::{AgentError, io_error};
use crate::crd::{AzureTarget, BucketTarget, GcsTarget, S3Target};

/// For work that is lost if it fails: an upload or a download.
const PATIENT: Duration = Duration::from_mins(5);
/// For the test of a bucket, which is repeated anyway, and whose error a user waits for.
const BRIEF: Duration = Duration::from_secs(3);
/// For a removal or a search, so that it reports its error before its pod's deadline.
const REMOVAL: Duration = Duration::from_secs(45);

/// Where a pod mounts the keys of a bucket's Secrets.
pub fn secrets_mount(bucket: &BucketTarget) -> String {
    format!("/etc/ballast/{}", bucket.kind())
}

/// The object that holds a backup. With these flags, the local file is only a working copy.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("section").args(["s3", "gcs", "azure"]).requires("key")))]
pub struct ObjectArgs {
    /// The bucket: `spec.backup.storage.s3` as JSON.
    #[arg(long, value_parser = section::<S3Target>)]
    s3: Option<Box<S3Target>>,
    /// The bucket: `spec.backup.storage.gcs` as JSON.
    #[arg(long, value_parser = section::<GcsTarget>)]
    gcs: Option<Box<GcsTarget>>,
    /// The container: `spec.backup.storage.azure` as JSON.
    #[arg(long, value_parser = section::<AzureTarget>)]
    azure: Option<Box<AzureTarget>>,
    /// The object's whole key.
    #[arg(long = "s3-key", visible_aliases = ["gcs-key", "azure-key"], requires = "section")]
    key: Option<String>,
    /// The directory with one file for each key of the bucket's Secrets. Defaults to
    /// /etc/ballast/s3, /etc/ballast/gcs or /etc/ballast/azure.
    #[arg(long = "s3-secrets", visible_aliases = ["gcs-secrets", "azure-secrets"])]
    secrets: Option<PathBuf>,
}

fn section<T: DeserializeOwned>(json: &str) -> serde_json::Result<Box<T>> {
    serde_json::from_str(json)
}

impl ObjectArgs {
    /// Sends no request.
    pub(super) fn open(&self) -> Result<Option<Object>, AgentError> {
        let (s3, gcs) = (self.s3.as_deref(), self.gcs.as_deref());
        let target = BucketTarget::among(s3, gcs, self.azure.as_deref());
        let Some((target, key)) = target.zip(self.key.as_ref()) else {
            return Ok(None);
        };
        let secrets = self.secrets.clone();
        let secrets = secrets.unwrap_or_else(|| secrets_mount(&target).into());
        Object::new(target, key, &secrets).map(Some)
    }
}

/// One object of a bucket. It need not exist.
pub(super) struct Object {
    bucket: Bucket,
    target: BucketTarget,
    key: String,
    pub uri: String,
    runtime: Runtime,
}

impl Object {
    fn new(target: BucketTarget, key: &str, secrets: &Path) -> Result<Self, AgentError> {
        let (uri, key) = (target.uri(key), target.plain_key(key).to_owned());
        let refuse = |why: String| AgentError::Object {
            what: "access",
            uri: uri.clone(),
            why,
        };
        if !is_valid_key(&key) {
            let kind = target.kind();
            return Err(refuse(format!(
                "key and {kind}.prefix must not have a control character, or a folder that is \
                 empty, . or .., and a URL must name the same bucket as {kind} does"
            )));
        }
        let root: Location = target.root().parse().map_err(refuse)?;
        let settings: Settings = serde_json::from_value(serde_json::json!(target))
            .map_err(|error| refuse(error.to_string()))?;
        let runtime = Builder::new_current_thread().enable_all().build();
        Ok(Self {
            bucket: Bucket::open(&root, Some(&settings), secrets)?,
            runtime: runtime.map_err(|error| refuse(error.to_string()))?,
            target,
            key,
            uri,
        })
    }

    /// The object appears only when it is complete.
    pub(super) fn upload(&self, path: &Path) -> Result<(), AgentError> {
        let length = path.metadata().map_err(io_error("stat", path))?.len();
        self.run(self.bucket.with_patience(BRIEF).check_endpoint())?;
        let mut upload = self.bucket.with_patience(PATIENT).upload(&self.key, length);
        self.runtime.block_on(async {
            let terminate = signal(SignalKind::terminate());
            let mut terminate = terminate.map_err(io_error("upload", path))?;
            let sent = tokio::select! {
                sent = send(path, &mut upload) => sent,
                _ = terminate.recv() => Err(AgentError::Object {
                    what: "write",
                    uri: self.uri.clone(),
                    why: "the pod is terminating".to_owned(),
                }),
            };
            if sent.is_err() {
                upload.abort().await;
                return sent;
            }
            Ok(upload.finish().await?)
        })
    }

    /// Resumes where it broke off, for as long as it makes progress.
    pub(super) fn download(&self, path: &Path) -> Result<(), AgentError> {
        let mut file = create_private(path).map_err(io_error("create", path))?;
        let sink = |chunk: &[u8]| file.write_all(chunk);
        let bucket = self.bucket.with_patience(PATIENT);
        if self.run(bucket.download(&self.key, sink))? {
            return Ok(());
        }
        let code = match self.target {
            BucketTarget::S3(_) | BucketTarget::Gcs(_) => "NoSuchKey",
            BucketTarget::Azure(_) => "BlobNotFound",
        };
        Err(AgentError::NoObject {
            uri: self.uri.clone(),
            code,
            section: self.target.kind(),
        })
    }

    /// The length of the object, or None if it does not exist.
    pub(super) fn size(&self) -> Result<Option<u64>, AgentError> {
        self.run(self.bucket.with_patience(REMOVAL).size(&self.key))
    }

    /// A missing object is not an error.
    pub(super) fn delete(&self) -> Result<(), AgentError> {
        self.run(self.bucket.with_patience(REMOVAL).delete(&self.key))
    }

    /// Writes, reads, lists and deletes the object. Returns what a deletion does.
    pub(super) fn check(&self) -> Result<Deletion, AgentError> {
        self.run(self.bucket.with_patience(BRIEF).check(&self.key))
    }

    /// Runs requests about the surroundings of the object. `work` gets the bucket and the key.
    pub(super) fn in_bucket<T>(&self, work: impl AsyncFnOnce(Bucket, &str) -> T) -> T {
        let bucket = self.bucket.with_patience(REMOVAL);
        self.runtime.block_on(work(bucket, &self.key))
    }

    fn run<T>(&self, work: impl Future<Output = Result<T, BucketError>>) -> Result<T, AgentError> {
        Ok(self.runtime.block_on(work)?)
    }
}

async fn send(path: &Path, upload: &mut Upload) -> Result<(), AgentError> {
    let mut file = File::open(path).map_err(io_error("open", path))?;
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer).map_err(io_error("read", path))? {
            0 => return Ok(()),
            length => upload.write(&buffer[..length]).await?,
        }
    }
}
