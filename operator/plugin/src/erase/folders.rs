//! Finds and erases a deleted store's folders in buckets, through pods that run the agent.
//!
//! Each StoreCluster writes to `PREFIX/NAMESPACE/NAME/UID`. Another Kubernetes may have a store of
//! the same namespace and name in the same bucket. So a folder is erased only if this Kubernetes
//! records its UID, if a recorded store went on with its volumes, or if `--from` names its UID.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::agent::{Erasure, LeftFolder, LeftFolders, is_uid};
use ballast_operator_core::clock;
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::crd::labels::{ARCHIVE_ANNOTATION, FORMER_ARCHIVES_ANNOTATION};
use ballast_operator_core::crd::{BackupArtifact, BackupSpec, BucketTarget};
use ballast_operator_core::quantity::human;
use ballast_text::counted;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::EraseArgs;
use super::leftovers::{Left, Leftovers, file_of, keep, to_erase};
use crate::bucket::{BucketArgs, flags_of};
use crate::output::{note, relative};
use crate::session::Session;
use crate::tool::{Interrupted, Tool};

/// The folder of one StoreCluster.
pub(super) struct Folder {
    pub uri: String,
    parent: Parent,
    found: LeftFolder,
}

/// The folder `PREFIX/NAMESPACE/NAME` of a bucket.
#[derive(Clone, PartialEq)]
struct Parent {
    bucket: BucketTarget,
    key: String,
    /// The UIDs of the folders that `--from` names, or that a claim records as former archives.
    named: BTreeSet<String>,
}

/// The buckets that were listed, each with what runs its pods.
pub(super) struct Buckets(Vec<(Parent, Tool)>);

impl Buckets {
    /// Adds the folders of every known bucket to `left`.
    pub(super) async fn list(
        session: &Session<'_>,
        args: &EraseArgs,
        left: &mut Leftovers,
    ) -> Result<Self> {
        let parents = parents(session, args, left)?;
        if parents.is_empty() {
            ensure!(
                args.bucket == BucketArgs::default(),
                "nothing records a bucket of {}, so the flags for a bucket need --from URL",
                args.name
            );
            left.remarks.push(
                "No PVC and no StoreBackup records a bucket. If the store had one, name it with \
                 --from URL."
                    .to_owned(),
            );
        }

        let (mut listed, mut unread) = (Vec::new(), Vec::new());
        for parent in parents {
            match Box::pin(parent.list(session, args)).await {
                Ok((tool, found)) => {
                    parent.add_folders(found, left)?;
                    listed.push((parent, tool));
                }
                Err(error) if error.is::<Interrupted>() => return Err(error),
                Err(error) => {
                    let uri = parent.uri();
                    left.unreadable
                        .push(format!("{uri} cannot be listed: {error:#}"));
                    unread.push(parent);
                }
            }
        }

        // Without its StoreBackup, nothing would lead to a file that nobody has looked for.
        keep(&mut left.backups, |backup| {
            let file = file_of(backup).filter(|file| matches!(file, BackupFile::Object { .. }));
            let uri = file?.uri();
            let holds_it = |parent: &Parent| is_within(&uri, &parent.uri());
            let is_seen = listed.iter().any(|(parent, _)| holds_it(parent));
            (!is_seen || unread.iter().any(holds_it))
                .then(|| format!("its file {uri} is in no folder that was listed"))
        });
        Ok(Self(listed))
    }

    /// Erases the folders that are not kept. Predecessors go first, because only the folders of
    /// their successors show whose they are.
    pub(super) async fn erase(&self, session: &Session<'_>, all: &[Left<Folder>]) -> Result<()> {
        for (parent, tool) in &self.0 {
            let folders: Vec<String> = to_erase(all)
                .filter(|folder| folder.parent == *parent)
                .map(|Folder { found, .. }| format!("--folder={}={}", found.uid, found.fingerprint))
                .collect();
            if folders.is_empty() {
                continue;
            }

            let uri = parent.uri();
            let unfinished = || {
                format!(
                    "{uri} is not wholly erased, so no Kubernetes object was deleted. Run the \
                     command again to go on"
                )
            };
            let flags = [vec![format!("--url={uri}")], folders].concat();
            let pod = tool.agent_pod("erase", flags, &parent.bucket);
            let erasure = tool.run::<Erasure>(session, "erase", pod).await;
            let Erasure { erased, failure } = erasure.with_context(unfinished)?;

            for uid in erased {
                note(&format!("erased {uri}/{uid}"));
            }
            if let Some(why) = failure {
                bail!("{}: {why}", unfinished());
            }
        }
        Ok(())
    }
}

/// The folders in which the store's may be: that of `--from`, and the recorded ones.
fn parents(session: &Session<'_>, args: &EraseArgs, left: &mut Leftovers) -> Result<Vec<Parent>> {
    let store = format!("{}/{}", session.objects.namespace, args.name);
    let recorded = recorded_buckets(left);
    let mut all = Vec::new();

    if let Some(url) = &args.from {
        let root = |bucket: &&BucketTarget| is_within(url, &bucket.root());
        let settings = recorded.iter().find(root).map_or_default(as_backup_section);
        let place = args.bucket.place(url, &settings)?;
        all.push(Parent::named(place.bucket()?, &place.key, &store)?);
    }

    let mut reachable: Vec<BucketTarget> = all.iter().map(|given| given.bucket.clone()).collect();
    for mut bucket in recorded {
        let (key, named) = (bucket.key(&store), BTreeSet::new());
        if args.from.is_none() {
            let settings = as_backup_section(&bucket);
            bucket = args.bucket.place(&bucket.root(), &settings)?.bucket()?;
        }
        reachable.push(bucket.clone());
        Parent { bucket, key, named }.add_to(&mut all);
    }

    // Of an archive under an earlier prefix or in an earlier bucket, only the URI is recorded.
    let former: BTreeSet<String> = to_erase(&left.claims)
        .filter_map(|claim| claim.annotations().get(FORMER_ARCHIVES_ANNOTATION))
        .flat_map(|uris| uris.lines().map(str::to_owned))
        .collect();
    for uri in former {
        let mut buckets = reachable.iter();
        if let Some(bucket) = buckets.find(|bucket| is_within(&uri, &bucket.root())) {
            Parent::named(bucket.clone(), bucket.plain_key(&uri), &store)?.add_to(&mut all);
        } else {
            left.remarks.push(session.scoped(&format!(
                "NOT SEEN: the store once had an archive in another bucket. To erase it, add that \
                 bucket's flags to `kubectl ballast erase {} --from {uri}`.",
                args.name
            )));
        }
    }
    Ok(all)
}

/// The buckets that the claims and the StoreBackups record, with the newest settings first.
fn recorded_buckets(left: &mut Leftovers) -> Vec<BucketTarget> {
    let mut buckets = Vec::new();
    for claim in to_erase(&left.claims) {
        let Some(text) = claim.annotations().get(ARCHIVE_ANNOTATION) else {
            continue;
        };
        match serde_json::from_str::<BackupSpec>(text) {
            Ok(spec) => buckets.extend(
                spec.archive_bucket()
                    .into_iter()
                    .chain(spec.storage.bucket()),
            ),
            Err(error) => left.unreadable.push(format!(
                "the annotation {ARCHIVE_ANNOTATION} of {} cannot be parsed: {error}",
                claim.name_any()
            )),
        }
    }

    let mut backups: Vec<_> = to_erase(&left.backups).collect();
    backups.sort_by_key(|backup| backup.data_time().cloned());
    let artifacts =
        (backups.iter().rev()).filter_map(|backup| backup.status.as_ref()?.artifact.as_ref());
    buckets.extend(artifacts.filter_map(BackupArtifact::bucket));
    buckets
}

fn as_backup_section(bucket: &BucketTarget) -> Value {
    json!({ "storage": { bucket.kind(): bucket } })
}

/// Whether a key or a URI is that of the folder, or of something below it.
fn is_within(path: &str, folder: &str) -> bool {
    let rest = path.strip_prefix(folder.trim_end_matches('/'));
    folder.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Parent {
    /// `key` is that of the prefix, of the store's name, of one StoreCluster, or of its archive.
    fn named(bucket: BucketTarget, key: &str, store: &str) -> Result<Self> {
        let mut parts: Vec<&str> = key.split('/').filter(|part| !part.is_empty()).collect();
        let (length, named) = match parts[..] {
            [.., uid, "archive"] if is_uid(uid) => (parts.len() - 2, Some(uid)),
            [.., uid] if is_uid(uid) => (parts.len() - 1, Some(uid)),
            _ => (parts.len(), None),
        };

        // A prefix may be a UID too, and then the store's name does not come before it.
        let store: Vec<&str> = store.split('/').collect();
        let named = if parts[..length].ends_with(&store) {
            parts.truncate(length);
            named.map(str::to_owned).into_iter().collect()
        } else {
            ensure!(
                length + 2 != parts.len(),
                "the archive {key} is not in a folder {}",
                store.join("/")
            );
            parts.extend(store);
            BTreeSet::new()
        };

        let key = parts.join("/");
        Ok(Self { bucket, key, named })
    }

    /// If the folder is among them already, its first settings stay.
    fn add_to(self, all: &mut Vec<Self>) {
        let is_same =
            |known: &&mut Self| known.key == self.key && known.bucket.is_same_bucket(&self.bucket);
        match all.iter_mut().find(is_same) {
            Some(known) => known.named.extend(self.named),
            None => all.push(self),
        }
    }

    fn uri(&self) -> String {
        self.bucket.uri(&self.key)
    }

    async fn list(&self, session: &Session<'_>, args: &EraseArgs) -> Result<(Tool, LeftFolders)> {
        let account = self.bucket.service_account();
        let tool = Tool::of_operator(session, args.image.as_ref(), account).await?;

        let uri = self.uri();
        note(&format!(
            "listing {uri}; a folder that was written just now is watched for up to 75 seconds"
        ));
        let pod = tool.agent_pod("leftovers", vec![format!("--url={uri}")], &self.bucket);
        let found = tool.run(session, "leftovers", pod).await?;
        Ok((tool, found))
    }

    fn add_folders(&self, found: LeftFolders, left: &mut Leftovers) -> Result<()> {
        let recorded = left.recorded_uids();
        let mut later_cluster_ids = BTreeSet::new();
        let mut folders = Vec::new();

        // Newest first. A store that is applied again on its volumes keeps its cluster ID.
        for found in found.folders.into_iter().rev() {
            let uri = format!("{}/{}", self.uri(), found.uid);
            let is_recorded = recorded.contains(&found.uid);
            ensure!(
                !(is_recorded && found.is_being_written),
                "{uri} is still being written, so the store still runs somewhere. Nothing was \
                 erased"
            );

            let is_own = is_recorded || !found.cluster_ids.is_disjoint(&later_cluster_ids);
            let kept = if found.is_being_written {
                Some("it is still being written".to_owned())
            } else if is_own || self.named.contains(&found.uid) {
                later_cluster_ids.extend(found.cluster_ids.iter().cloned());
                None
            } else {
                Some("it may be of a store in another Kubernetes".to_owned())
            };

            if found.strays > 0 {
                let strays = counted(found.strays, "object");
                left.remarks.push(format!(
                    "Ballast erases only what it has written, and so leaves {strays} in {uri}."
                ));
            }
            let parent = self.clone();
            let item = Folder { uri, parent, found };
            folders.push(Left { item, kept });
        }

        left.folders.extend(folders.into_iter().rev());
        Ok(())
    }
}

impl Folder {
    /// Whether a restore from this key or URI may read the folder.
    pub(super) fn overlaps(&self, source: &str) -> bool {
        let bucket = &self.parent.bucket;
        let source = source.trim().trim_end_matches('/').to_owned() + "/";
        let (own, source) = (bucket.plain_key(&self.uri), bucket.plain_key(&source));
        is_within(own, source) || is_within(source, own)
    }

    /// The flags that reach its bucket, which nothing may record once the claims are gone.
    pub(super) fn bucket_flags(&self) -> String {
        flags_of(&self.parent.bucket)
    }

    pub(super) fn contents(&self) -> String {
        let found = &self.found;
        let parts = [
            found.has_archive.then(|| "archive".to_owned()),
            (found.backups > 0).then(|| counted(found.backups, "backup")),
            Some(human(found.bytes as i64)),
            Some(format!(
                "written {}",
                relative(&clock::at(found.written.as_second()))
            )),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}
