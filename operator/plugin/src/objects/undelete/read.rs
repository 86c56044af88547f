//! Reads from the store's history when an object was deleted, and what was there before.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use ballast_archive::point::Point;
use ballast_text::kube_value::FrameError;
use jiff::Timestamp;

use super::object::{DEFINITION, ENDPOINTS, Id, NAMESPACE, Object};
use super::select::{self, Deletions};
use crate::objects::resources::Resource;
use crate::objects::source::{Query, Source};
use crate::objects::stored::why_unreadable;
use crate::objects::target::Address;

/// The objects that may come back are held in memory, unpacked.
const BYTES_MAX: usize = 1 << 30;
/// By this factor each further search asks for more versions.
const WIDENING: u64 = 16;
/// Its UID tells one cluster from another.
pub(super) const SYSTEM: &str = "kube-system";

/// What the history says about the named object.
#[derive(Default)]
pub(super) struct Past {
    pub deletions: Deletions,
    /// When the last deletion began.
    pub time: Option<Timestamp>,
    /// The UID of the namespace `kube-system`.
    pub cluster: Option<String>,
}

/// All of one revision.
pub(super) struct Family {
    pub objects: Vec<Object>,
    /// The keys of deleted values that may belong to them, and why they cannot be read.
    pub unreadable: BTreeMap<String, String>,
}

/// Reads ever further back, until it has the beginning of the last deletion.
pub(super) async fn past(
    source: &Source,
    address: &Address,
    since: Option<Point>,
    at: Option<Point>,
) -> Result<Past> {
    let (mut last, is_searched) = (1_u32, source.has_archive() && since.or(at).is_none());
    loop {
        let query = Query {
            since,
            at,
            last: Some(last),
            ..Query::default()
        };
        let (past, count) = read_past(source, address, query).await?;
        if !is_searched || !past.deletions.points.is_empty() || count < u64::from(last) {
            return Ok(past);
        }
        last = u32::try_from(count * WIDENING).unwrap_or(u32::MAX);
    }
}

/// Returns the number of versions too.
async fn read_past(source: &Source, address: &Address, query: Query) -> Result<(Past, u64)> {
    let key = address.key(source.etcd_prefix());
    let system = format!("{}/namespaces/{SYSTEM}", source.etcd_prefix());
    let mut keys = vec![key.clone(), system.clone()];
    keys.dedup();
    let mut versions = source.read(&Query { keys, ..query })?;
    let (mut past, mut count) = (Past::default(), 0);
    while let Some(version) = versions.next().await? {
        count += 1;
        let object = if version.deleted {
            None
        } else {
            let (key, revision) = (&version.key, version.revision);
            let parsed = Object::parse(key, &version.value);
            parsed.with_context(|| format!("cannot read {key} of revision {revision}"))?
        };
        if let Some(object) = object.as_ref().filter(|_| version.key == system) {
            past.cluster = Some(object.uid.clone());
        }
        if version.key == key {
            ensure!(
                version.deleted || object.is_some(),
                "{address} is encrypted by kube-apiserver, so only an API server can read it: \
                 restore a copy of the store, and copy the object from an API server on that"
            );
            if past.deletions.push(version.revision, object) {
                past.time = version.time;
            }
        }
    }
    Ok((past, count))
}

pub(super) async fn family(source: &Source, root: &Object, at: Point) -> Result<Family> {
    let namespace = match root.id.kind() {
        NAMESPACE => Some(&root.id.name),
        _ => Some(&root.id.namespace).filter(|name| !name.is_empty()),
    };
    let mut query = Query {
        keys: vec![format!("{}/", source.etcd_prefix())],
        prefix: true,
        contains: key_parts(source, &root.id, namespace),
        at: Some(at),
        ..Query::default()
    };
    let mut versions = source.read(&query)?;
    let (mut objects, mut unreadable, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
    while let Some(version) = versions.next().await? {
        let (why, is_bad_frame) = match Object::parse(&version.key, &version.value) {
            Ok(Some(object)) => {
                if may_belong(&root.id, &object) {
                    bytes += object.size;
                    objects.push(object);
                }
                ensure!(
                    bytes <= BYTES_MAX,
                    "over 1 GiB of objects may belong to {}; undelete them by namespace or by name",
                    root.id
                );
                continue;
            }
            Ok(None) => ("it is encrypted by kube-apiserver".to_owned(), false),
            Err(error) => (
                why_unreadable(&version.key, &error),
                error.is::<FrameError>(),
            ),
        };

        let is_named = match Address::of_key(source.etcd_prefix(), &version.key) {
            // One of the API server's own keys, or a kind that is newer than this program.
            None => is_bad_frame,
            // A namespace may own this object of the cluster. Encrypted ones would be too many.
            Some(address) if address.namespace.is_none() => namespace.is_none() || is_bad_frame,
            Some(address) => namespace.is_none() || address.namespace.as_ref() == namespace,
        };
        if is_named {
            unreadable.insert(version.key, (version.create_revision, why));
        }
    }
    if !unreadable.is_empty() {
        (query.at, query.keys_only) = (Some(Point::Latest), true);
        let mut present = source.read(&query)?;
        while let Some(version) = present.next().await? {
            match unreadable.get_mut(&version.key) {
                Some((created, why)) if *created != version.create_revision => {
                    *why += ", and another object has its name now";
                }
                _ => drop(unreadable.remove(&version.key)),
            }
        }
    }
    let name = |key: String| {
        Address::of_key(source.etcd_prefix(), &key).map_or(key, |address| address.to_string())
    };
    let unreadable = unreadable
        .into_iter()
        .map(|(key, (_, why))| (name(key), why));
    Ok(Family {
        objects: select::family(&root.id, objects),
        unreadable: unreadable.collect(),
    })
}

/// Narrows the keys to read. A namespace is not one prefix, and may own objects outside itself.
fn key_parts(source: &Source, root: &Id, namespace: Option<&String>) -> Vec<String> {
    let mut parts = Vec::from_iter(namespace.map(|name| format!("/{name}/")));
    if root.kind() == NAMESPACE {
        // Nodes and CRDs would be most of the bytes.
        let is_large = |kind: &str| kind == "Node" || kind == DEFINITION.1;
        let kinds = Resource::built_in().iter();
        let kinds = kinds.filter(|it| !it.is_namespaced && !is_large(&it.kind));
        parts.extend(kinds.map(|it| it.key_prefix(source.etcd_prefix())));
    }
    parts
}

fn may_belong(root: &Id, object: &Object) -> bool {
    object.id == *root
        || !object.owners.is_empty()
        || object.id.kind() == ENDPOINTS
        || select::holds(root, object)
}
