//! Refuses a source that stores the StoreCluster for which the mirror runs.
//!
//! The write block would stop the API server through which the operator starts the new store.
//!
//! Promises: a value under that StoreCluster's key passes only if it was read, and has another UID.

use std::str::FromStr;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::mvccpb::KeyValue;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::mvcc::{RangeOptions, Span, Store};
use ballast_text::kube_value::{self, Encoding};
use prost::Message as _;
use serde::Deserialize;

/// A StoreCluster, written as `NAMESPACE/NAME/UID`.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    /// The end of the StoreCluster's key. The start is the API server's `--etcd-prefix`, which the
    /// mirror does not know.
    key_suffix: String,
    /// The UID tells this StoreCluster from a namesake in another Kubernetes cluster.
    uid: String,
}

impl FromStr for Owner {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.rsplit_once('/') {
            Some((name, uid)) if name.contains('/') && !uid.is_empty() => Ok(Self {
                key_suffix: format!("/ballast.dev/storeclusters/{name}"),
                uid: uid.to_owned(),
            }),
            _ => Err("must be NAMESPACE/NAME/UID"),
        }
    }
}

impl Owner {
    /// Checks every version of every key in a snapshot of the source.
    pub(super) fn refuse_own_store(&self, snapshot: &BoltFile) -> Result<()> {
        for entry in snapshot.scan(etcd::KEY)? {
            let (_revision, record) = entry?;
            self.check(&KeyValue::decode(record)?)?;
        }
        Ok(())
    }

    /// Checks the live keys of a copy that exists already. Release 0.3.0 may have made the copy,
    /// and that release's check could not read a compressed value.
    pub(super) fn refuse_own_copy(&self, copy: &Store) -> Result<()> {
        let view = copy.view();
        let keys = view.live_keys(Span::new(b"\0", b"\0")).map(|(key, _)| key);
        for key in keys.filter(|key| self.may_be_stored_at(key)) {
            let found = view.range(key, b"", &RangeOptions::default())?;
            found.kvs.iter().try_for_each(|record| self.check(record))?;
        }
        Ok(())
    }

    fn may_be_stored_at(&self, key: &[u8]) -> bool {
        key.ends_with(self.key_suffix.as_bytes())
    }

    /// Fails if the record is this StoreCluster, or has its key and cannot be read.
    fn check(&self, record: &KeyValue) -> Result<()> {
        // The record of a deletion has nothing but its key.
        let is_deletion = record.version == 0 && record.value.is_empty();
        if is_deletion || !self.may_be_stored_at(&record.key) {
            return Ok(());
        }

        let uid = read_uid(&record.value).map_err(|why| {
            anyhow!(
                "cannot read {} of revision {} in the source: {why:#}. It may be this \
                 StoreCluster, and the source may store the operator's own API server: if so, move \
                 it with `ballast mirror` or `ballast move`; if not, create this StoreCluster \
                 under another name",
                record.key.escape_ascii(),
                record.mod_revision
            )
        })?;
        ensure!(
            uid != self.uid,
            "the source stores this StoreCluster, and so the operator's own API server: move it \
             with `ballast mirror` or `ballast move`, and delete this StoreCluster"
        );
        Ok(())
    }
}

/// Reads the UID of a custom resource, as kube-apiserver has stored it.
fn read_uid(stored: &[u8]) -> Result<String> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        uid: String,
    }

    let value = kube_value::unpack(stored)?;
    match Encoding::of(&value) {
        Encoding::Json => {
            // The parser's error may quote the value, which must not reach a log or a status.
            let object = serde_json::from_slice::<Object>(&value).ok();
            let uid = object.map(|object| object.metadata.uid);
            uid.filter(|uid| !uid.is_empty())
                .context("the value is not a Kubernetes object with a UID")
        }
        Encoding::Encrypted => bail!("the value is encrypted by kube-apiserver"),
        Encoding::Cbor => bail!("the value is stored as CBOR"),
        Encoding::Protobuf => bail!("the value is stored as protobuf"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ballast_storage::LogPosition;
    use ballast_storage::backend::EngineKind;
    use ballast_storage::mvcc::StoreOptions;
    use ballast_testkit::compressed::{Sample, Verdict};

    use super::*;

    const KEY: &str = "/tenant/ballast.dev/storeclusters/stores/prod";
    const UID: &str = "uid-of-storecluster-prod";

    fn put(key: &str, value: &[u8]) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            mod_revision: 7,
            version: 1,
            ..KeyValue::default()
        }
    }

    fn check(uid: &str, record: &KeyValue) -> Result<(), String> {
        let owner: Owner = format!("stores/prod/{uid}").parse().unwrap();
        owner.check(record).map_err(|error| error.to_string())
    }

    #[test]
    fn the_own_store_is_refused_whether_or_not_it_is_compressed() {
        let cluster = Sample::named("cluster");
        for value in [cluster.stored.clone(), cluster.object.to_string().into()] {
            let refusal = check(UID, &put(KEY, &value)).unwrap_err();
            assert!(refusal.starts_with("the source stores this StoreCluster"));
            assert_eq!(check("a-namesake", &put(KEY, &value)), Ok(()));
        }
    }

    #[test]
    fn a_value_that_cannot_be_read_is_refused_with_its_key() {
        let stored = |name| &Sample::named(name).stored[..];
        for (value, why) in [
            (stored("flipped-bit"), "the compressed value is damaged"),
            (stored("algorithm-2"), "compressed with algorithm 2"),
            (stored("cluster-encrypted"), "encrypted by kube-apiserver"),
            (stored("cluster-cbor"), "stored as CBOR"),
            (stored("settings"), "stored as protobuf"),
            (br#"{"metadata":{"uid":""}}"#, "not a Kubernetes object"),
            (br#"{"metadata":{"uid":"cut"#, "not a Kubernetes object"),
            (b"\x01 a future encoding", "not a Kubernetes object"),
            (b"", "not a Kubernetes object"),
        ] {
            let refusal = check("a-namesake", &put(KEY, value)).unwrap_err();
            assert!(refusal.contains(&format!("{KEY} of revision 7")));
            assert!(refusal.contains(why), "{refusal}");
        }

        for sample in Sample::all() {
            if matches!(sample.verdict, Verdict::Refuses { .. }) {
                let checked = check("a-namesake", &put(KEY, &sample.stored));
                assert!(checked.is_err(), "{}", sample.name);
            }
        }
    }

    #[test]
    fn a_copy_that_holds_the_own_store_is_refused_too() {
        let dir = tempfile::tempdir().unwrap();
        let copy = Store::open(StoreOptions {
            dir: dir.path().join("db"),
            engine: EngineKind::Redb,
            value_cache_bytes: 0,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::ZERO,
            batch_interval: Duration::ZERO,
            batch_limit: 1000,
        })
        .unwrap();
        let mut txn = copy.begin(LogPosition { term: 1, index: 1 });
        let compressed = Sample::named("cluster").stored.clone();
        txn.put(KEY.into(), compressed.into(), 0).unwrap();
        txn.put("/unreadable".into(), "\0k8s".into(), 0).unwrap();
        txn.commit();

        let owner = |uid| format!("stores/prod/{uid}").parse::<Owner>().unwrap();
        let refusal = owner(UID).refuse_own_copy(&copy).unwrap_err().to_string();
        assert!(refusal.starts_with("the source stores this StoreCluster"));
        owner("a-namesake").refuse_own_copy(&copy).unwrap();
        copy.abandon();
    }

    #[test]
    fn other_keys_and_deletions_are_not_read() {
        let damaged = &Sample::named("flipped-bit").stored;
        assert_eq!(check(UID, &put(&format!("{KEY}-2"), damaged)), Ok(()));

        let deletion = KeyValue {
            key: KEY.into(),
            ..KeyValue::default()
        };
        assert_eq!(check(UID, &deletion), Ok(()));
    }
}
