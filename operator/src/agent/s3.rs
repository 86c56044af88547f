//! Uploads, downloads and deletes the objects of a bucket, in bounded memory.

use std::error::Error;
use std::path::Path;
use std::{io, iter};

use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use super::{AgentError, s3_client, tail};
use crate::crd::S3Target;

/// Size of the parts of an upload, unless that would make more than `PARTS_MAX`.
const PART_BYTES: u64 = 8 << 20;
/// S3's limit on the parts of one object.
const PARTS_MAX: u64 = 10_000;
/// Each part is in memory while it is sent.
const PARTS_IN_FLIGHT_MAX: usize = 3;
const CHECK_CONTENT: &[u8] = b"Ballast tests its access with this object. It may be deleted.\n";

type Outcome = Result<(), Box<dyn Error>>;

/// One object of a bucket. It need not exist.
pub(super) struct Object {
    client: AmazonS3,
    key: Key,
    uri: String,
    runtime: Runtime,
}

impl Object {
    /// Sends no request. `secrets` is where the target's Secrets are mounted.
    pub(super) fn new(target: &S3Target, key: &str, secrets: &Path) -> Result<Self, AgentError> {
        let uri = target.uri(key);
        let build = || -> Result<Self, Box<dyn Error>> {
            Ok(Self {
                client: s3_client::build(target, secrets)?,
                key: Key::parse(key)?,
                uri: uri.clone(),
                runtime: Builder::new_current_thread().enable_all().build()?,
            })
        };
        build().map_err(|error| failure("access", &uri, error.as_ref()))
    }

    /// The object appears only when it is complete.
    pub(super) fn upload(&self, path: &Path) -> Result<(), AgentError> {
        self.run("write", async {
            let mut file = File::open(path).await?;
            let length = file.metadata().await?.len();
            if length <= PART_BYTES {
                self.client
                    .put(&self.key, read_part(&mut file, length).await?)
                    .await?;
            } else {
                self.upload_in_parts(file, length).await?;
            }
            match self.client.head(&self.key).await?.size {
                stored if stored == length => Ok(()),
                stored => Err(format!("the service stored {stored} of {length} bytes").into()),
            }
        })
    }

    async fn upload_in_parts(&self, file: File, length: u64) -> Outcome {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut upload = self.client.put_multipart(&self.key).await?;
        let sent = tokio::select! {
            sent = send_parts(upload.as_mut(), file, length) => sent,
            _ = terminate.recv() => Err("the pod is terminating".into()),
        };
        if sent.is_err() {
            // Abandoned parts are invisible, but billed. The first error is the one to report.
            let _ = upload.abort().await;
        }
        sent
    }

    pub(super) fn download(&self, path: &Path) -> Result<(), AgentError> {
        self.run("download", async {
            let mut chunks = self.client.get(&self.key).await?.into_stream();
            let mut file = File::create(path).await?;
            while let Some(chunk) = chunks.try_next().await? {
                file.write_all(&chunk).await?;
            }
            Ok(file.flush().await?)
        })
    }

    /// A missing object is not an error.
    pub(super) fn delete(&self) -> Result<(), AgentError> {
        self.run("delete", async {
            match self.client.delete(&self.key).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                other => Ok(other?),
            }
        })
    }

    /// Writes, reads, lists and deletes the object.
    pub(super) fn check(&self) -> Result<(), AgentError> {
        self.run("write", async {
            self.client.put(&self.key, CHECK_CONTENT.into()).await?;
            Ok(())
        })?;
        let read = self.run("read", async {
            if self.client.get(&self.key).await?.bytes().await? != CHECK_CONTENT {
                return Err("the content differs from what was written".into());
            }
            Ok(())
        });
        let listed = self.run("list", async {
            let first = self
                .client
                .list(self.key.parent().as_ref())
                .try_next()
                .await?;
            first.ok_or("its folder appears empty")?;
            Ok(())
        });
        let deleted = self.delete();
        read.and(listed).and(deleted)
    }

    fn run(
        &self,
        what: &'static str,
        work: impl Future<Output = Outcome>,
    ) -> Result<(), AgentError> {
        self.runtime
            .block_on(work)
            .map_err(|error| failure(what, &self.uri, error.as_ref()))
    }
}

async fn send_parts(upload: &mut dyn MultipartUpload, mut file: File, length: u64) -> Outcome {
    let part_bytes = PART_BYTES.max(length.div_ceil(PARTS_MAX));
    let mut in_flight = stream::FuturesUnordered::new();
    for offset in (0..length).step_by(part_bytes as usize) {
        if in_flight.len() == PARTS_IN_FLIGHT_MAX {
            in_flight.next().await.transpose()?;
        }
        let part = read_part(&mut file, part_bytes.min(length - offset)).await?;
        in_flight.push(upload.put_part(part));
    }
    in_flight.try_collect::<()>().await?;
    upload.complete().await?;
    Ok(())
}

async fn read_part(file: &mut File, length: u64) -> io::Result<PutPayload> {
    let mut part = vec![0; length as usize];
    file.read_exact(&mut part).await?;
    Ok(part.into())
}

/// Keeps the root cause and, of an XML response, only the code and the message. The rest may name
/// the access key, and the error ends up in a status.
fn failure(what: &'static str, uri: &str, error: &(dyn Error + 'static)) -> AgentError {
    let causes = iter::successors(Some(error), |&error| error.source());
    let cause = causes.last().unwrap_or(error).to_string();
    let element = |name: &str| Some(cause.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let why = match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        (code, _) => code.unwrap_or(&cause).to_owned(),
    };
    AgentError::Bucket {
        what,
        uri: uri.to_owned(),
        why: tail(why.trim_end_matches('.')),
    }
}
