//! Uploads, downloads and deletes the objects of a bucket, in bounded memory.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{
    GetOptions, GetRange, MultipartId, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload,
};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use super::s3_error::{Cause, Failure};
use super::s3_retry::{BRIEF, Backoff, PATIENT, patiently};
use super::{AgentError, s3_client};
use crate::crd::S3Target;

/// Size of the parts of an upload, unless that would make more than `PARTS_MAX`.
const PART_BYTES: u64 = 8 << 20;
/// S3's limit on the parts of one object.
const PARTS_MAX: u64 = 10_000;
/// Each part is in memory while it is sent.
const PARTS_IN_FLIGHT_MAX: usize = 3;
const CHECK_CONTENT: &[u8] = b"Ballast tests its access with this object. It may be deleted.\n";
/// How long a restore tries an endpoint that has never answered. The kubelet starts it again.
const FIRST_CONTACT: Duration = Duration::from_secs(30);
/// How long a removal or a search tries, so that it reports its error before its pod's deadline.
const REMOVAL: Duration = Duration::from_secs(45);
/// Ends a small request to an endpoint that accepts the connection and stays silent.
const SILENCE_MAX: Duration = Duration::from_secs(27);

type Outcome<T = ()> = Result<T, Failure>;

/// One object of a bucket. It need not exist.
pub(super) struct Object {
    client: AmazonS3,
    target: S3Target,
    key: Key,
    pub uri: String,
    runtime: Runtime,
}

impl Object {
    /// Sends no request. `secrets` is where the target's Secrets are mounted.
    pub(super) fn new(target: &S3Target, key: &str, secrets: &Path) -> Result<Self, AgentError> {
        let uri = target.uri(key);
        let build = || -> Outcome<Self> {
            Ok(Self {
                client: s3_client::build(target, secrets)?,
                target: target.clone(),
                key: Key::parse(target.plain_key(key)).map_err(|_| {
                    "key and s3.prefix must not have a control character, or a folder that is \
                     empty, . or .., and a URL must name the same bucket as s3.bucket"
                })?,
                uri: uri.clone(),
                runtime: Builder::new_current_thread().enable_all().build()?,
            })
        };
        build().map_err(|error| AgentError::Bucket {
            what: "access",
            uri: uri.clone(),
            why: Cause::of(error.as_ref()).summary(),
        })
    }

    /// The object appears only when it is complete.
    pub(super) fn upload(&self, path: &Path) -> Result<(), AgentError> {
        let (client, key) = (&self.client, &self.key);
        self.run("write", async {
            let file = File::open(path)?;
            let length = file.metadata()?.len();
            if length <= PART_BYTES {
                let whole = read_part(&file, 0, length)?;
                patiently(PATIENT, async || client.put(key, whole.clone()).await).await?;
            } else {
                self.upload_in_parts(&file, length).await?;
            }
            let stored = patiently(PATIENT, async || client.head(key).await).await?;
            match stored.size {
                stored if stored == length => Ok(()),
                stored => Err(format!("the service stored {stored} of {length} bytes").into()),
            }
        })
    }

    async fn upload_in_parts(&self, file: &File, length: u64) -> Outcome {
        let (client, key) = (&self.client, &self.key);
        let id = patiently(PATIENT, async || client.create_multipart(key).await).await?;
        let mut terminate = signal(SignalKind::terminate())?;
        let sent = tokio::select! {
            sent = self.send_parts(&id, file, length) => sent,
            _ = terminate.recv() => Err("the pod is terminating".into()),
        };
        if sent.is_err() {
            // Abandoned parts are invisible, but billed. The first error is the one to report.
            let _ = patiently(BRIEF, async || client.abort_multipart(key, &id).await).await;
        }
        sent
    }

    async fn send_parts(&self, id: &MultipartId, file: &File, length: u64) -> Outcome {
        let (client, key) = (&self.client, &self.key);
        let part_bytes = PART_BYTES.max(length.div_ceil(PARTS_MAX));
        let send = async |(index, offset): (usize, u64)| {
            let part = read_part(file, offset, part_bytes.min(length - offset))?;
            let put = async || client.put_part(key, id, index, part.clone()).await;
            patiently(PATIENT, put).await
        };
        let offsets = (0..length).step_by(part_bytes as usize).enumerate();
        let sent = stream::iter(offsets.map(send)).buffered(PARTS_IN_FLIGHT_MAX);
        let parts: Vec<_> = sent.try_collect().await?;
        let complete = async || client.complete_multipart(key, id, parts.clone()).await;
        match patiently(PATIENT, complete).await {
            // The response to an earlier attempt was lost, if the object is there.
            Err(error) if Cause::of(error.as_ref()).code() == "NoSuchUpload" => {
                let stored = patiently(PATIENT, async || client.head(key).await).await;
                stored.map(drop).map_err(|_| error)
            }
            completed => completed.map(drop),
        }
    }

    /// Resumes where it broke off, for as long as it makes progress.
    pub(super) fn download(&self, path: &Path) -> Result<(), AgentError> {
        self.run("download", async {
            let mut file = File::create(path)?;
            let (mut object, mut backoff, mut limit) = (None, Backoff::default(), FIRST_CONTACT);
            loop {
                let offset = file.metadata()?.len();
                let Err(error) = self.receive(&mut file, offset, &mut object).await else {
                    return Ok(());
                };
                let cause = Cause::of(error.as_ref());
                if cause.status() == Some(412) {
                    return Err("the object was replaced during the download".into());
                }
                if object.is_some() || !cause.is_transport {
                    limit = PATIENT;
                }
                if file.metadata()?.len() > offset {
                    backoff = Backoff::default();
                }
                backoff.pause(error, limit).await?;
            }
        })
    }

    /// Appends the object's bytes from `offset`. `first` is the object as it was first seen.
    async fn receive(&self, to: &mut File, offset: u64, first: &mut Option<ObjectMeta>) -> Outcome {
        if first.as_ref().is_some_and(|first| first.size == offset) {
            return Ok(());
        }
        let options = GetOptions {
            if_match: first.as_ref().and_then(|first| first.e_tag.clone()),
            range: (offset > 0).then_some(GetRange::Offset(offset)),
            ..GetOptions::default()
        };
        let response = self.client.get_opts(&self.key, options).await?;
        first.get_or_insert_with(|| response.meta.clone());
        let mut chunks = response.into_stream();
        while let Some(chunk) = chunks.try_next().await? {
            to.write_all(&chunk)?;
        }
        Ok(())
    }

    /// The length of the object, or None if it does not exist.
    pub(super) fn size(&self) -> Result<Option<u64>, AgentError> {
        self.request("read", REMOVAL, async || {
            match self.client.head(&self.key).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                found => Ok(Some(found?.size)),
            }
        })
    }

    /// A missing object is not an error.
    pub(super) fn delete(&self) -> Result<(), AgentError> {
        self.delete_within(REMOVAL)
    }

    fn delete_within(&self, limit: Duration) -> Result<(), AgentError> {
        self.request("delete", limit, async || {
            match self.client.delete(&self.key).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                other => other,
            }
        })
    }

    /// Writes, reads, lists and deletes the object. Returns whether the bucket keeps versions.
    pub(super) fn check(&self) -> Result<bool, AgentError> {
        let (client, key) = (&self.client, &self.key);
        let written = self.request("write", BRIEF, async || {
            client.put(key, CHECK_CONTENT.into()).await
        })?;
        let read = self
            .request("read", BRIEF, async || client.get(key).await?.bytes().await)
            .and_then(|content| {
                let why = "the content differs from what was written";
                self.ensure("read", content == CHECK_CONTENT, why)
            });
        let listed = self
            .request("list", BRIEF, async || {
                client.list(key.parent().as_ref()).try_next().await
            })
            .and_then(|first| self.ensure("list", first.is_some(), "its folder appears empty"));
        let deleted = self.delete_within(BRIEF);
        read.and(listed).and(deleted)?;
        // While versioning is suspended, the version is "null".
        Ok(written.version.is_some_and(|version| version != "null"))
    }

    /// Makes a small request, and repeats it for up to `limit`.
    fn request<T>(
        &self,
        what: &'static str,
        limit: Duration,
        request: impl AsyncFn() -> object_store::Result<T>,
    ) -> Result<T, AgentError> {
        let timeout = limit + SILENCE_MAX;
        self.run(what, async {
            let result = tokio::time::timeout(timeout, patiently(limit, request)).await;
            result.map_err(|_| format!("no response within {timeout:?}; check s3.endpoint"))?
        })
    }

    fn ensure(&self, what: &'static str, holds: bool, why: &str) -> Result<(), AgentError> {
        holds
            .then_some(())
            .ok_or_else(|| self.failure(what, &why.into()))
    }

    fn run<T>(
        &self,
        what: &'static str,
        work: impl Future<Output = Outcome<T>>,
    ) -> Result<T, AgentError> {
        self.runtime
            .block_on(work)
            .map_err(|error| self.failure(what, &error))
    }

    fn failure(&self, what: &'static str, error: &Failure) -> AgentError {
        let cause = Cause::of(error.as_ref());
        let advice = cause.advice(&self.target).map(|text| format!("; {text}"));
        AgentError::Bucket {
            what,
            uri: self.uri.clone(),
            why: cause.summary() + &advice.unwrap_or_default(),
        }
    }
}

fn read_part(file: &File, offset: u64, length: u64) -> Outcome<PutPayload> {
    let mut part = vec![0; length as usize];
    file.read_exact_at(&mut part, offset)?;
    Ok(part.into())
}
