//! Writes one object of any length, with one part of it in memory.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::multipart::PartId;
use object_store::path::Path as Key;
use object_store::{MultipartId, MultipartUpload, ObjectStoreExt};

use super::error::{Cause, Outcome};
use super::retry::{Patience, SILENCE_MAX, patiently, time_to_send, within};
use super::{Bucket, BucketError, Service};

/// Length of each part but the last, unless that would make more than `PARTS_PLANNED_MAX`.
const PART_BYTES: u64 = 8 << 20;
/// Half of what S3 allows, because the object's length is only an estimate.
const PARTS_PLANNED_MAX: u64 = 5_000;
/// A service may take minutes to join the parts.
const COMPLETION_MAX: Duration = Duration::from_secs(180);
const ABORT_PATIENCE: Duration = Duration::from_secs(3);

/// An object that is being written. It appears only at `finish`.
///
/// After a failure every call fails. An upload that is dropped aborts in the background.
pub struct Upload {
    bucket: Bucket,
    key: String,
    part_bytes: usize,
    /// What has not been sent yet.
    buffer: Vec<u8>,
    length: u64,
    /// None until the object has outgrown one part.
    parts: Option<Parts>,
    failure: Option<BucketError>,
}

enum Parts {
    /// Each request can be repeated by itself.
    Numbered {
        service: Arc<dyn Service>,
        path: Key,
        id: MultipartId,
        sent: Vec<PartId>,
    },
    /// For a directory, whose failures do not pass.
    Streamed(Box<dyn MultipartUpload>),
}

impl Upload {
    pub(super) fn new(bucket: Bucket, key: &str, bytes_about: u64) -> Self {
        Self {
            bucket,
            key: key.to_owned(),
            part_bytes: PART_BYTES.max(bytes_about.div_ceil(PARTS_PLANNED_MAX)) as usize,
            buffer: Vec::new(),
            length: 0,
            parts: None,
            failure: None,
        }
    }

    /// Appends to the object. If this future is dropped, only `abort` may follow.
    pub async fn write(&mut self, mut content: &[u8]) -> Result<(), BucketError> {
        self.failure.clone().map_or(Ok(()), Err)?;
        self.length += content.len() as u64;
        while self.buffer.len() + content.len() > self.part_bytes {
            let (head, rest) = content.split_at(self.part_bytes - self.buffer.len());
            self.buffer.reserve_exact(head.len());
            self.buffer.extend_from_slice(head);
            content = rest;
            let (bucket, key) = (self.bucket.clone(), self.key.clone());
            if let Err(error) = bucket.run("write", &key, self.send_part()).await {
                self.failure = Some(error.clone());
                self.discard().await;
                return Err(error);
            }
            self.buffer.reserve_exact(self.part_bytes);
        }
        self.buffer.extend_from_slice(content);
        Ok(())
    }

    /// Publishes the object, and checks that the service has all of it.
    pub async fn finish(mut self) -> Result<(), BucketError> {
        self.failure.clone().map_or(Ok(()), Err)?;
        let (bucket, key, length) = (self.bucket.clone(), self.key.clone(), self.length);
        if self.parts.is_none() {
            bucket.put(&key, mem::take(&mut self.buffer).into()).await?;
        } else if let Err(error) = bucket.run("write", &key, self.complete()).await {
            self.discard().await;
            return Err(error);
        }
        let confirm = async {
            match bucket.length(&bucket.path(&key)?).await? {
                stored if stored == length => Ok(()),
                stored => Err(format!("the service stored {stored} of {length} bytes").into()),
            }
        };
        bucket.run("write", &key, confirm).await
    }

    /// Removes the parts that were sent, which are invisible but billed.
    pub async fn abort(mut self) {
        self.discard().await;
    }

    async fn discard(&mut self) {
        if let Some(parts) = self.parts.take() {
            parts.abort().await;
        }
    }

    async fn send_part(&mut self) -> Outcome {
        let part = Bytes::from(mem::take(&mut self.buffer));
        let limit = time_to_send(part.len());
        let parts = match &mut self.parts {
            Some(parts) => parts,
            none => none.insert(Parts::begin(&self.bucket, &self.key).await?),
        };
        match parts {
            Parts::Streamed(upload) => within(limit, upload.put_part(part.into())).await,
            Parts::Numbered {
                service,
                path,
                id,
                sent,
            } => {
                let (service, path, id, index) = (&**service, &*path, &*id, sent.len());
                let put = || {
                    within(
                        limit,
                        service.put_part(path, id, index, part.clone().into()),
                    )
                };
                sent.push(patiently(&self.bucket.patience, put).await?);
                Ok(())
            }
        }
    }

    async fn complete(&mut self) -> Outcome {
        self.send_part().await?;
        match &mut self.parts {
            None => {}
            Some(Parts::Streamed(upload)) => drop(within(COMPLETION_MAX, upload.complete()).await?),
            Some(Parts::Numbered {
                service,
                path,
                id,
                sent,
            }) => {
                let (service, path, id, sent) = (&**service, &*path, &*id, &*sent);
                let join = || service.complete_multipart(path, id, sent.clone());
                let joined = patiently(&self.bucket.patience, || within(COMPLETION_MAX, join()));
                // The response to an earlier attempt was lost, if the object is there.
                if let Err(error) = joined.await
                    && (Cause::of(&error).code() != "NoSuchUpload"
                        || self.bucket.length(path).await.is_err())
                {
                    return Err(error);
                }
            }
        }
        self.parts = None;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(parts), Ok(tasks)) = (self.parts.take(), tokio::runtime::Handle::try_current())
        {
            tasks.spawn(parts.abort());
        }
    }
}

impl Parts {
    async fn begin(bucket: &Bucket, key: &str) -> Outcome<Self> {
        let path = bucket.path(key)?;
        let Some(service) = bucket.service().cloned() else {
            return Ok(Self::Streamed(bucket.store().put_multipart(&path).await?));
        };
        let create = || within(SILENCE_MAX, service.create_multipart(&path));
        let id = patiently(&bucket.patience, create).await?;
        Ok(Self::Numbered {
            service,
            path,
            id,
            sent: Vec::new(),
        })
    }

    /// Its own failure is dropped: the one that led here is the one to report.
    async fn abort(self) {
        let _ = match self {
            Self::Streamed(mut upload) => within(SILENCE_MAX, upload.abort()).await,
            Self::Numbered {
                service, path, id, ..
            } => {
                let abort = || within(SILENCE_MAX, service.abort_multipart(&path, &id));
                patiently(&Patience::new(ABORT_PATIENCE), abort).await
            }
        };
    }
}
