//! Reads and writes the objects of a bucket or a directory, in bounded memory.
//!
//! Promises: an object appears only when it is complete. No request waits for ever. A failure that
//! may pass is repeated, and any other names the setting to correct. A missing bucket is an error,
//! and never looks like a missing object. Only the request that has failed is repeated: one page of
//! a listing, one part of an upload, or the rest of a download.

mod advice;
mod client;
mod connector;
mod error;
mod listings;
mod location;
mod retry;
mod settings;
#[cfg(test)]
mod tests;
mod trust;
mod upload;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use bytes::Bytes;
use futures::TryStreamExt;
use jiff::Timestamp;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{GetOptions, GetRange, ListResult, ObjectMeta, ObjectStore, ObjectStoreExt};

use self::advice::Adviser;
pub use self::error::BucketError;
use self::error::{Cause, Failure, Outcome, TooLarge};
pub use self::location::Location;
use self::location::{Kind, Place};
use self::retry::{Backoff, Patience, SILENCE_MAX, patiently, time_to_send, within};
pub use self::settings::{AZURE_KEYS, CA_KEY, GCS_KEYS, PROXY_KEYS, S3_KEYS, Settings};
pub use self::upload::Upload;

/// How long failures are repeated unless the caller says otherwise. A user waits for the error.
const PATIENCE: Duration = Duration::from_secs(5);
/// The longest that a download tries an endpoint which has never answered.
const FIRST_CONTACT: Duration = Duration::from_secs(30);
/// How often a listing may name the same next page, as it may after an empty one.
const SAME_PAGE_MAX: u32 = 20;
const REPLACED: &str = "the object was replaced during the download";
const CHECK_CONTENT: &[u8] = b"Ballast tests its access with this object. It may be deleted.\n";

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Relative to the folder of the `Bucket` that listed it.
    pub key: String,
    pub bytes: u64,
    /// By the bucket's own clock.
    pub modified: Timestamp,
}

/// What a bucket does when a new object is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// As far as is known.
    Frees,
    /// It keeps the old version.
    Hides,
    /// A retention policy protects it.
    Refused,
}

/// A folder of a bucket, or a directory. Keys are relative to it, and separated by `/`.
#[derive(Clone)]
pub struct Bucket {
    backend: Arc<Backend>,
    /// Empty, or ends with a slash.
    folder: String,
    patience: Patience,
}

/// What the clouds' clients can do besides: repeat one part of an upload, or one page of a listing.
trait Service: ObjectStore + MultipartStore + PaginatedListStore {}
impl<T: ObjectStore + MultipartStore + PaginatedListStore> Service for T {}

struct Backend {
    store: Arc<dyn ObjectStore>,
    /// The URI of the empty key, with a final slash.
    root: String,
    remote: Option<(Arc<dyn Service>, Adviser)>,
    directory: Option<PathBuf>,
}

/// Whether a bucket can hold an object with this key.
pub fn is_valid_key(key: &str) -> bool {
    Key::parse(key).is_ok_and(|key| !key.as_ref().is_empty())
}

impl Bucket {
    /// Sends no request. A directory must exist.
    ///
    /// `secrets` has one file for each key of the Secrets that `settings` name. Without `settings`
    /// the service's standard variables apply, and a file that is named like one counts as it.
    pub fn open(
        location: &Location,
        settings: Option<&Settings>,
        secrets: &Path,
    ) -> Result<Self, BucketError> {
        let opened = match location.place() {
            Place::Directory(path) => open_directory(path).map(|backend| Self::new(backend, "")),
            Place::Bucket { kind, name, folder } => client::build(*kind, name, settings, secrets)
                .map(|(service, adviser)| {
                    let backend = Backend {
                        store: service.clone(),
                        root: format!("{}://{name}/", kind.scheme()),
                        remote: Some((service, adviser)),
                        directory: None,
                    };
                    Self::new(backend, folder)
                }),
        };
        opened.map_err(|error| BucketError::new("access", location.to_string(), &error, None))
    }

    /// Like `open`, but makes a missing directory, which only its owner may read.
    pub fn create(
        location: &Location,
        settings: Option<&Settings>,
        secrets: &Path,
    ) -> Result<Self, BucketError> {
        if let Place::Directory(path) = location.place() {
            create_directory(path).map_err(|error| {
                BucketError::new("create", location.to_string(), &error.into(), None)
            })?;
        }
        Self::open(location, settings, secrets)
    }

    /// A bucket in any store, such as one in memory that fails on demand.
    pub fn in_store(store: Arc<dyn ObjectStore>) -> Self {
        let backend = Backend {
            store,
            root: "memory://".to_owned(),
            remote: None,
            directory: None,
        };
        Self::new(backend, "")
    }

    fn new(backend: Backend, folder: &str) -> Self {
        Self {
            backend: Arc::new(backend),
            folder: with_final_slash(folder),
            patience: Patience::new(PATIENCE),
        }
    }

    /// A folder below this one.
    #[must_use]
    pub fn folder(&self, name: &str) -> Self {
        Self {
            folder: self.folder.clone() + &with_final_slash(name),
            ..self.clone()
        }
    }

    /// Sets how long a failure that may pass is repeated. Zero means one attempt. Otherwise a
    /// bucket that has answered gets at least half a minute.
    #[must_use]
    pub fn with_patience(&self, patience: Duration) -> Self {
        Self {
            patience: self.patience.with_limit(patience),
            ..self.clone()
        }
    }

    /// The URI of an object, or of the folder if `key` is empty.
    pub fn uri(&self, key: &str) -> String {
        let mut uri = format!("{}{}{key}", self.backend.root, self.folder);
        if uri.ends_with('/') && !uri.ends_with("//") && uri != "/" {
            uri.pop();
        }
        uri
    }

    /// Succeeds if the object has this content already, also where it may not be overwritten.
    pub async fn put(&self, key: &str, content: Bytes) -> Result<(), BucketError> {
        self.write(key, content).await.map(drop)
    }

    /// Returns the object's version, if the service names one.
    async fn write(&self, key: &str, content: Bytes) -> Result<Option<String>, BucketError> {
        self.run("write", key, async {
            let (path, limit) = (self.path(key)?, time_to_send(content.len()));
            let put = || within(limit, self.store().put(&path, content.clone().into()));
            match patiently(&self.patience, put).await {
                Ok(written) => Ok(written.version),
                // The response to an earlier attempt may have been lost.
                Err(error) if !Cause::of(&error).may_pass() && self.has(key, &content).await => {
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    async fn has(&self, key: &str, content: &Bytes) -> bool {
        let found = self.get(key, content.len() as u64).await;
        found.is_ok_and(|found| found.as_ref() == Some(content))
    }

    /// The whole object, or None if it does not exist. A longer one than `bytes_max` is an error.
    pub async fn get(&self, key: &str, bytes_max: u64) -> Result<Option<Bytes>, BucketError> {
        let mut content = Vec::new();
        let sink = |chunk: &[u8]| {
            content.extend_from_slice(chunk);
            Ok(())
        };
        let received = self.receive(key, bytes_max, sink);
        let found = self.run("read", key, received).await?;
        Ok(found.then(|| content.into()))
    }

    /// Passes the object to `sink`, each byte once and in order. Returns whether it exists.
    ///
    /// It resumes where it broke off, for as long as it makes progress.
    pub async fn download(
        &self,
        key: &str,
        sink: impl FnMut(&[u8]) -> io::Result<()> + Send,
    ) -> Result<bool, BucketError> {
        let received = self.receive(key, u64::MAX, sink);
        self.run("download", key, received).await
    }

    async fn receive(
        &self,
        key: &str,
        bytes_max: u64,
        mut sink: impl FnMut(&[u8]) -> io::Result<()> + Send,
    ) -> Outcome<bool> {
        let mut download = Download {
            path: self.path(key)?,
            bytes_max,
            received: 0,
            first: None,
            asks_for_range: true,
        };
        let mut backoff = Backoff::start();
        loop {
            let before = download.received;
            let Err(error) = download.resume(self.store(), &mut sink).await else {
                self.patience.note_answer();
                return Ok(true);
            };
            let cause = Cause::of(&error);
            if download.first.is_some() || !cause.is_transport {
                self.patience.note_answer();
            }

            if download.received == 0 && self.is_missing(&download.path, &cause).await? {
                return Ok(false);
            }
            if cause.is_changed_object() {
                return Err(REPLACED.into());
            }
            if cause.is_ignored_range() && download.asks_for_range {
                download.asks_for_range = false;
                continue;
            }

            if download.received > before {
                backoff = Backoff::start();
            }
            let mut limit = self.patience.limit();
            if !self.patience.has_answered() {
                limit = limit.min(FIRST_CONTACT);
            }
            backoff.pause(error, limit).await?;
        }
    }

    /// Whether a request has failed because its object does not exist.
    ///
    /// Ceph answers 403 for a missing object if the credentials may list only their own folder. An
    /// object that may not be read gets the same answer, so only a listing can tell.
    async fn is_missing(&self, path: &Key, cause: &Cause) -> Outcome<bool> {
        if !cause.may_hide_missing_object() {
            return Ok(cause.is_missing_object());
        }
        match self.listed_length(path).await {
            Ok(length) => Ok(length.is_none()),
            // Callers take a refusal as final, but this one is still in doubt.
            Err(error) if Cause::of(&error).may_pass() => Err(error),
            Err(_) => Ok(false),
        }
    }

    async fn unless_missing<T>(&self, path: &Key, outcome: Outcome<T>) -> Outcome<Option<T>> {
        match outcome {
            Ok(found) => Ok(Some(found)),
            Err(error) if self.is_missing(path, &Cause::of(&error)).await? => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The length of the object, or None if it does not exist. The response has no body, so a
    /// missing bucket looks the same.
    pub async fn size(&self, key: &str) -> Result<Option<u64>, BucketError> {
        self.run("read", key, async {
            let path = self.path(key)?;
            self.unless_missing(&path, self.length(&path).await).await
        })
        .await
    }

    async fn length(&self, path: &Key) -> Outcome<u64> {
        let head = || within(SILENCE_MAX, self.store().head(path));
        match patiently(&self.patience, head).await {
            // Some failures with this status pass, but a HEAD's response has no body to say which.
            Err(error) if Cause::of(&error).status() == Some(400) => {
                self.listed_length(path).await?.ok_or(error)
            }
            found => Ok(found?.size),
        }
    }

    /// The length with which a service lists the object, or None if it does not list it.
    async fn listed_length(&self, path: &Key) -> Outcome<Option<u64>> {
        let mut length = None;
        let search = |page: ListResult| {
            let found = page.objects.iter().find(|object| object.location == *path);
            length = length.or(found.map(|object| object.size));
        };
        self.pages(path.as_ref(), one_level(), search).await?;
        Ok(length)
    }

    /// What `keep` makes of the objects anywhere below `folder` whose keys sort after `after`, in
    /// any order. `after` is a whole key, like those of the result.
    pub async fn list<T: Send>(
        &self,
        folder: &str,
        after: Option<&str>,
        keep: impl Fn(Listed) -> Option<T> + Send + Sync,
    ) -> Result<Vec<T>, BucketError> {
        self.run("list", folder, async {
            let path = self.path(folder)?;
            let offset = after.map(|key| self.path(key)).transpose()?;
            // Some services ignore the offset.
            let is_after = |listed: &Listed| after.is_none_or(|key| *listed.key > *key);
            let select = |object: &ObjectMeta| self.listed(object).filter(is_after).and_then(&keep);

            let mut kept = Vec::new();
            if let Some((_, adviser)) = &self.backend.remote {
                let options = PaginatedListOptions {
                    offset: offset
                        .filter(|_| adviser.lists_from_offset)
                        .map(String::from),
                    ..PaginatedListOptions::default()
                };
                let add = |page: ListResult| kept.extend(page.objects.iter().filter_map(select));
                self.pages(&with_final_slash(path.as_ref()), options, add)
                    .await?;
            } else {
                let mut objects = match &offset {
                    Some(offset) => self.store().list_with_offset(Some(&path), offset),
                    None => self.store().list(Some(&path)),
                };
                while let Some(object) = within(SILENCE_MAX, objects.try_next()).await? {
                    kept.extend(select(&object));
                }
            }
            Ok(kept)
        })
        .await
    }

    /// The names of the folders directly in `folder`, and its objects.
    pub async fn children(&self, folder: &str) -> Result<(Vec<String>, Vec<Listed>), BucketError> {
        self.run("list", folder, async {
            let path = self.path(folder)?;
            let (mut folders, mut objects) = (Vec::new(), Vec::new());
            let mut add = |page: ListResult| {
                let names = page.common_prefixes.iter().filter_map(Key::filename);
                folders.extend(names.map(str::to_owned));
                objects.extend(page.objects.iter().filter_map(|object| self.listed(object)));
            };
            if self.service().is_some() {
                self.pages(&with_final_slash(path.as_ref()), one_level(), add)
                    .await?;
            } else {
                add(within(SILENCE_MAX, self.store().list_with_delimiter(Some(&path))).await?);
            }

            // A folder whose objects span two pages may be named on both.
            folders.sort();
            folders.dedup();
            Ok((folders, objects))
        })
        .await
    }

    /// Passes each page of a service's listing to `take`, once. An empty page need not be the last.
    async fn pages(
        &self,
        prefix: &str,
        mut options: PaginatedListOptions,
        mut take: impl FnMut(ListResult) + Send,
    ) -> Outcome {
        let service = self.service().ok_or("only a service lists in pages")?;
        let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
        let mut repeats = 0;
        loop {
            let list = || within(SILENCE_MAX, service.list_paginated(prefix, options.clone()));
            let page = patiently(&self.patience, list).await?;
            take(page.result);

            let Some(token) = page.page_token.filter(|token| !token.is_empty()) else {
                return Ok(());
            };
            let is_repeated = options.page_token.as_ref() == Some(&token);
            repeats = if is_repeated { repeats + 1 } else { 0 };
            if repeats > SAME_PAGE_MAX {
                return Err(
                    "the listing does not advance; a cache may be repeating one page".into(),
                );
            }
            options.page_token = Some(token);
        }
    }

    /// A missing object is not an error.
    pub async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.run("delete", key, async {
            let path = self.path(key)?;
            let delete = || within(SILENCE_MAX, self.store().delete(&path));
            let deleted = patiently(&self.patience, delete).await;
            self.unless_missing(&path, deleted).await.map(drop)
        })
        .await
    }

    /// Begins an object of about this length. Sends no request.
    pub fn upload(&self, key: &str, bytes_about: u64) -> Upload {
        Upload::new(self.clone(), key, bytes_about)
    }

    /// Fails if objects would be written elsewhere than their URIs say. With the bucket's name in
    /// the endpoint's path, a service takes the second one for a folder, and lists nothing.
    pub async fn check_endpoint(&self) -> Result<(), BucketError> {
        let remote = self.backend.remote.as_ref();
        if remote.is_some_and(|(_, adviser)| adviser.endpoint_has_bucket()) {
            self.children("").await?;
        }
        Ok(())
    }

    /// Writes, reads, lists and deletes an object. Returns what a deletion does.
    pub async fn check(&self, key: &str) -> Result<Deletion, BucketError> {
        let version = self.write(key, CHECK_CONTENT.into()).await?;
        let read = match self.get(key, CHECK_CONTENT.len() as u64).await {
            Ok(content) if content.as_deref() != Some(CHECK_CONTENT) => {
                let why = "the content differs from what was written";
                Err(self.error("read", key, &why.into()))
            }
            read => read.map(drop),
        };
        let listed = self.run("list", key, async {
            let folder = self.path(key)?.parent();
            let first = || async {
                within(SILENCE_MAX, self.store().list(folder.as_ref()).try_next()).await
            };
            let first = patiently(&self.patience, first).await?;
            first.map(drop).ok_or("its folder appears empty".into())
        });
        let listed = listed.await;
        let deleted = self.delete(key).await;
        read.and(listed)?;
        match deleted {
            Err(error) if error.is_locked() => Ok(Deletion::Refused),
            Err(error) => Err(error),
            Ok(()) => self.run("read", key, self.fate_of(key, version)).await,
        }
    }

    /// What has become of a deleted object, which was written as `version`.
    async fn fate_of(&self, key: &str, version: Option<String>) -> Outcome<Deletion> {
        // While versioning is suspended, S3's version is "null". Google gives each object one.
        let version = version.filter(|version| version != "null");
        if version.is_none() || self.backend.root.starts_with(Kind::Gcs.scheme()) {
            return Ok(Deletion::Frees);
        }

        // Cloudflare R2 names a version too, but keeps none.
        let path = self.path(key)?;
        let options = GetOptions {
            version,
            ..GetOptions::default()
        };
        let read = || within(SILENCE_MAX, self.store().get_opts(&path, options.clone()));
        let failure = patiently(&self.patience, read).await.err();
        Ok(
            match failure.and_then(|failure| Cause::of(&failure).status()) {
                Some(400 | 404 | 501) => Deletion::Frees,
                // Reading a version takes a permission of its own, so a refusal disproves nothing.
                _ => Deletion::Hides,
            },
        )
    }

    fn store(&self) -> &dyn ObjectStore {
        self.backend.store.as_ref()
    }

    fn service(&self) -> Option<&Arc<dyn Service>> {
        Some(&self.backend.remote.as_ref()?.0)
    }

    fn path(&self, key: &str) -> Outcome<Key> {
        Key::parse(format!("{}{key}", self.folder)).map_err(|_| {
            "a key must not have a control character, or a folder that is empty, . or ..".into()
        })
    }

    /// None for the empty object with which a console marks this very folder.
    fn listed(&self, object: &ObjectMeta) -> Option<Listed> {
        let modified = Timestamp::from_microsecond(object.last_modified.timestamp_micros());
        let key = object.location.as_ref().strip_prefix(&self.folder)?;
        Some(Listed {
            key: key.to_owned(),
            bytes: object.size,
            modified: modified.unwrap_or(Timestamp::UNIX_EPOCH),
        })
    }

    /// Does the work unless the directory is gone, and explains its failure.
    async fn run<T>(
        &self,
        what: &'static str,
        key: &str,
        work: impl Future<Output = Outcome<T>>,
    ) -> Result<T, BucketError> {
        // The library would call the directory empty, and make a new one at the next write.
        if let Some(path) = self.backend.directory.clone() {
            let look = tokio::task::spawn_blocking(move || require_directory(&path));
            let found = within(SILENCE_MAX, look).await.and_then(|found| found);
            found.map_err(|error| self.error(what, key, &error))?;
        }
        work.await.map_err(|error| self.error(what, key, &error))
    }

    fn error(&self, what: &'static str, key: &str, failure: &Failure) -> BucketError {
        let adviser = self.backend.remote.as_ref().map(|(_, adviser)| adviser);
        BucketError::new(what, self.uri(key), failure, adviser)
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bucket").field(&self.uri("")).finish()
    }
}

/// The progress of a download.
struct Download {
    path: Key,
    bytes_max: u64,
    received: u64,
    /// The object as it was first seen.
    first: Option<ObjectMeta>,
    /// False once the service, or a proxy, has answered a range with the whole object.
    asks_for_range: bool,
}

impl Download {
    async fn resume(
        &mut self,
        store: &dyn ObjectStore,
        sink: &mut (impl FnMut(&[u8]) -> io::Result<()> + Send),
    ) -> Outcome {
        let first = self.first.as_ref();
        if first.is_some_and(|first| first.size == self.received) {
            return Ok(());
        }

        let mut position = if self.asks_for_range {
            self.received
        } else {
            0
        };
        // A weak tag, as proxies make it, never matches this condition.
        let tag = first.and_then(|first| first.e_tag.clone());
        let options = GetOptions {
            if_match: tag.filter(|tag| !tag.starts_with("W/")),
            range: (position > 0).then_some(GetRange::Offset(position)),
            ..GetOptions::default()
        };
        let response = within(SILENCE_MAX, store.get_opts(&self.path, options)).await?;

        // A service that ignores the range may ignore the condition too.
        let first = self.first.get_or_insert_with(|| response.meta.clone());
        let bytes = first.size;
        if bytes != response.meta.size || bare_tag(first) != bare_tag(&response.meta) {
            return Err(REPLACED.into());
        }
        if bytes > self.bytes_max {
            let bytes_max = self.bytes_max;
            return Err(TooLarge { bytes, bytes_max }.into());
        }

        let mut chunks = response.into_stream();
        while let Some(chunk) = within(SILENCE_MAX, chunks.try_next()).await? {
            let known = (self.received - position).min(chunk.len() as u64);
            position += chunk.len() as u64;
            // Only its text is kept, so that it is never taken for a failure of the bucket.
            sink(&chunk[known as usize..]).map_err(|error| error.to_string())?;
            self.received = self.received.max(position);
        }
        Ok(())
    }
}

/// The object's tag without its mark of weakness, which a proxy may add to only some responses.
fn bare_tag(object: &ObjectMeta) -> Option<&str> {
    Some(object.e_tag.as_ref()?.trim_start_matches("W/"))
}

/// Asks a listing to name folders instead of their objects.
fn one_level() -> PaginatedListOptions {
    PaginatedListOptions {
        delimiter: Some("/".into()),
        ..PaginatedListOptions::default()
    }
}

fn with_final_slash(folder: &str) -> String {
    match folder.trim_matches('/') {
        "" => String::new(),
        folder => format!("{folder}/"),
    }
}

fn open_directory(path: &Path) -> Outcome<Backend> {
    require_directory(path)?;
    let store = LocalFileSystem::new_with_prefix(path)?
        .with_fsync(true)
        .with_automatic_cleanup(true);
    Ok(Backend {
        store: Arc::new(store),
        root: format!("{}/", path.to_string_lossy().trim_end_matches('/')),
        remote: None,
        directory: Some(path.to_owned()),
    })
}

fn require_directory(path: &Path) -> Outcome {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err("it is a file, not a directory".into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err("the directory does not exist".into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Makes the directory and its missing parents durably.
fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .take_while(|ancestor| !ancestor.exists())
        .collect();
    if !missing.is_empty() {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)?;
    }
    let mut parents = missing.into_iter().filter_map(Path::parent);
    parents.try_for_each(|parent| fs::File::open(parent)?.sync_all())
}
