//! Records a mirror's source and the results of its comparisons, in a file beside its database.
//!
//! Promises: the file is replaced atomically, so it can be read while the mirror runs. Its size
//! does not grow, and a mismatch stays in it for good.
//!
//! Later releases continue from this file, so no field is renamed, and a new field has a default.

use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::ClusterId;
use ballast_text::mirror::WRITE_BLOCK_PREFIX;
use serde::{Deserialize, Serialize};

use crate::config::data_dir::MIRRORING;
use crate::config::nesting;
use crate::runtime::clock;
use crate::tools::offline::staging;

pub(super) const FILE: &str = "mirror.json";

/// What a mirror of either direction remembers between its runs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// A random number that tells this mirror's write block from that of any other.
    pub(super) mirror_id: u32,
    /// Whether the copy is a directory for etcd, rather than for Ballast.
    #[serde(default)]
    pub(super) way_back: bool,
    /// The ID is hexadecimal, and empty until the source has answered.
    pub(super) source_cluster_id: String,
    /// When the mirror was created.
    pub(super) started: String,
    /// The number of full copies. Into Ballast, a second one means that a compaction overtook the
    /// mirror. The way back counts each of its bases.
    pub(super) snapshots: u64,
    /// The number of revisions that the copy got one by one, rather than in a full copy.
    pub(super) revisions: u64,
    /// The copy's last revision at `current_time`.
    #[serde(default)]
    pub(super) revision: i64,
    /// When the copy was last known to be current.
    #[serde(default)]
    pub(super) current_time: Option<String>,
    /// On the way back, the SHA-256 of the events of `revision`. It is empty if it is unknown.
    #[serde(default)]
    pub(super) digest: String,
    /// On the way back, the index of the store's log at `revision`.
    #[serde(default)]
    pub(super) index: u64,
    /// On the way back, whether the store was last seen without the copy's revision.
    #[serde(default)]
    pub(super) has_diverged: bool,
    /// What the copy counts against a quota.
    #[serde(default)]
    pub(super) bytes: u64,
    pub(super) leases: usize,
    /// The source's state just before its users and roles were copied.
    pub(super) auth: Option<AuthState>,
    /// The number of comparisons of the hashes.
    pub(super) checks: u64,
    /// The number of differences found, by those comparisons or while following the source.
    pub(super) mismatches: u64,
    pub(super) last_check: Option<Check>,
    pub(super) first_mismatch: Option<Check>,
}

/// A store's answer to AuthStatus. Every change to a user or a role raises `revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AuthState {
    pub(super) enabled: bool,
    pub(super) revision: u64,
}

/// One comparison of HashKV.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Check {
    pub(super) time: String,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) source_hash: u32,
    pub(super) mirror_hash: u32,
    /// How long the comparison took. The plan estimates the pause of writes from it.
    #[serde(default)]
    pub(super) seconds: f64,
}

impl Check {
    pub(super) fn is_equal(&self) -> bool {
        self.source_hash == self.mirror_hash
    }
}

/// The wall-clock time in RFC 3339 form, in whole seconds.
pub(super) fn now() -> String {
    let now = jiff::Timestamp::try_from(clock::wall());
    format!("{:.0}", now.unwrap_or_default())
}

impl Report {
    pub(super) fn new() -> Self {
        Self {
            mirror_id: rand::random(),
            started: now(),
            ..Self::default()
        }
    }

    /// The member ID in the alarm of this mirror's write block. Its upper half is the same for all
    /// mirrors, so that anyone can tell a write block from real corruption.
    pub(super) fn alarm_id(&self) -> u64 {
        WRITE_BLOCK_PREFIX << 32 | u64::from(self.mirror_id)
    }

    pub(super) fn is_source(&self, cluster_id: u64) -> bool {
        ClusterId(cluster_id).to_string() == self.source_cluster_id
    }

    pub(super) fn require_source(&self, cluster_id: u64) -> Result<()> {
        ensure!(
            self.is_source(cluster_id),
            "this is a mirror of cluster {}, not of cluster {}",
            self.source_cluster_id,
            ClusterId(cluster_id)
        );
        Ok(())
    }

    /// Loads the report of a mirror in either direction, before or after its cut-over.
    pub(crate) fn find(data_dir: &Path) -> Result<Self> {
        // A copy for Ballast is renamed by its cut-over. The way back has its report at the top.
        let candidates = [MIRRORING, "member", ""].map(|dir| data_dir.join(dir).join(FILE));
        // A path that cannot be examined counts as found, so that loading it reports the reason.
        let found = candidates
            .iter()
            .find(|path| path.try_exists().unwrap_or(true));
        if found.is_none() {
            nesting::check_before_reading(data_dir)?;
        }
        Self::load(found.with_context(|| format!("{} holds no mirror", data_dir.display()))?)
    }

    pub(super) fn load(path: &Path) -> Result<Self> {
        let failed = || format!("read {}", path.display());
        serde_json::from_slice(&fs::read(path).with_context(failed)?).with_context(failed)
    }

    pub(super) fn save(&self, path: &Path) -> Result<()> {
        staging::write(path, &self.to_json())
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("strings and numbers have a JSON form") + "\n"
    }

    /// Counts a comparison, and keeps it if it is the first to find a difference.
    pub(super) fn add(&mut self, check: Check) {
        self.checks += 1;
        if !check.is_equal() {
            self.mismatches += 1;
            self.first_mismatch.get_or_insert_with(|| check.clone());
        }
        self.last_check = Some(check);
    }

    /// Fails unless the mirror has been compared with its source, and has never differed from it.
    pub(crate) fn verdict(&self) -> Result<()> {
        // Only an etcd can hash the way back, and the user need not name one. So a way back passes
        // as soon as it has a base.
        let is_complete_way_back = self.way_back && self.snapshots > 0;
        ensure!(
            self.checks > 0 || is_complete_way_back,
            "the mirror has not been compared with its source yet"
        );
        ensure!(
            self.mismatches == 0,
            "the mirror has differed from its source"
        );
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "source:     cluster {}, since {}",
            self.source_cluster_id, self.started
        )?;
        if let Some(time) = &self.current_time {
            let kind = if self.way_back { "etcd" } else { "ballast" };
            let revision = self.revision;
            writeln!(
                f,
                "copy:       for {kind}, revision {revision}, current at {time}"
            )?;
        }

        writeln!(f, "snapshots:  {}", self.snapshots)?;
        writeln!(f, "revisions:  {}", self.revisions)?;
        writeln!(f, "leases:     {}", self.leases)?;
        if let Some(AuthState { enabled, revision }) = self.auth {
            let state = if enabled { "enabled" } else { "disabled" };
            writeln!(f, "auth:       {state}, revision {revision}")?;
        }

        writeln!(
            f,
            "checks:     {}, with {} mismatches",
            self.checks, self.mismatches
        )?;
        if let Some(check) = &self.last_check {
            writeln!(f, "last check: {check}")?;
        }
        if let Some(check) = &self.first_mismatch {
            writeln!(f, "mismatch:   {check}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, revision {}, source hash {}, mirror hash {}",
            self.time, self.revision, self.source_hash, self.mirror_hash
        )
    }
}
