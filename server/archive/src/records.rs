//! Reads and adds an archive's records: what people have decided, and what its archivers keep.
//!
//! Promises: records are numbered, so no clock orders them, and none is ever deleted. One that
//! cannot be read counts as absent, which only makes a restore ask and retention keep more.

use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::catalogue::CONCURRENT_READS;
use crate::documents::{self, Lineage};
use crate::layout::{RECORDS_FOLDER, Writer};
use crate::retention::Policy;
use crate::{Error, clock};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Record {
    /// A person has said that one lineage replaces another. It counts once that has a base.
    Confirmed {
        successor: Lineage,
        replaced: Lineage,
    },
    /// A person has given up a lineage.
    Released(Lineage),
    /// A person has given up what is encrypted to the key with this fingerprint.
    KeyReleased(String),
    /// What the archiver of a lineage keeps, and the fingerprints of the keys that it can use.
    Policy {
        /// The lineage. The field has this name in the archive's format.
        history: Lineage,
        policy: Policy,
        keys: Vec<String>,
    },
}

#[derive(Clone, Debug, Default)]
pub struct Records {
    /// Oldest first.
    pub all: Vec<Record>,
    pub(crate) problems: Vec<String>,
    last_number: u64,
    /// How many of `all` are older than the newest record that cannot be read, if there is one.
    before_unreadable: Option<usize>,
}

impl Records {
    /// The number and the key of each, oldest first.
    pub async fn names(bucket: &Bucket) -> Result<Vec<(u64, String)>, Error> {
        let numbered = |listed: crate::bucket::Listed| {
            let file = listed.key.rsplit('/').next()?.strip_suffix(".json")?;
            Some((file.split_once('-')?.0.parse().ok()?, listed.key.clone()))
        };
        let mut names = bucket.list(RECORDS_FOLDER, None, numbered).await?;
        names.sort();
        Ok(names)
    }

    pub(crate) async fn load(bucket: &Bucket) -> Result<Self, Error> {
        let (names, mut records) = (Self::names(bucket).await?, Self::default());
        records.last_number = names.last().map_or(0, |last| last.0);
        let read = |(_, key): (u64, String)| async move { documents::read(bucket, &key).await };
        let mut reads = stream::iter(names).map(read).buffered(CONCURRENT_READS);
        while let Some(read) = reads.next().await {
            match read {
                Ok(record) => records.all.extend(record),
                Err(error) if error.is_refusal() || matches!(error, Error::Damaged { .. }) => {
                    records.problems.push(error.to_string());
                    records.before_unreadable = Some(records.all.len());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(records)
    }

    /// Writes a record that comes after all those that were loaded.
    pub async fn add(&self, bucket: &Bucket, record: &Record) -> Result<(), Error> {
        let (number, writer) = (self.last_number + 1, Writer::new(clock::now()));
        let key = format!("{RECORDS_FOLDER}/{number:06}-{writer}.json");
        Ok(bucket.put(&key, documents::encode(record)).await?)
    }

    /// The policy and the keys that the archiver of a lineage had last.
    pub fn policy(&self, of: &Lineage) -> Option<(Policy, &[String])> {
        self.all.iter().rev().find_map(|record| match record {
            Record::Policy {
                history,
                policy,
                keys,
            } if history == of => Some((*policy, &keys[..])),
            _ => None,
        })
    }

    /// Whether a record that cannot be read may hold a newer policy of this lineage.
    pub fn may_hide_policy(&self, of: &Lineage) -> bool {
        self.before_unreadable.is_some_and(|older| {
            let mut newer = self.all.iter().skip(older);
            !newer.any(|record| matches!(record, Record::Policy { history, .. } if history == of))
        })
    }

    /// The lineage of each policy that was recorded.
    pub(crate) fn lineages_with_policy(&self) -> impl Iterator<Item = &Lineage> {
        self.all.iter().filter_map(|record| match record {
            Record::Policy { history, .. } => Some(history),
            _ => None,
        })
    }

    pub(crate) fn released(&self) -> impl Iterator<Item = &Lineage> {
        self.all.iter().filter_map(|record| match record {
            Record::Released(lineage) => Some(lineage),
            _ => None,
        })
    }

    pub(crate) fn is_key_released(&self, fingerprint: &str) -> bool {
        let mut all = self.all.iter();
        all.any(|record| matches!(record, Record::KeyReleased(key) if key == fingerprint))
    }
}
