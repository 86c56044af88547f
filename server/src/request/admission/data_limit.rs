//! Derives from the quota a limit on the data before compression, which a snapshot must hold.
//!
//!     limit = baseline + 10 x quota
//!
//! The baseline is what the member held when it first served with this limit, so a store that grew
//! under an earlier release still takes writes. It is kept in a file, or each restart would raise
//! the limit. Earlier releases ignore that file.
//!
//! Not here: refusing writes (`admission/quota.rs`).
//!
//! etcd does not compress, so its quota bounds both.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// Well above what compression gains on ordinary data, for which the quota itself comes first.
const QUOTA_FACTOR: u64 = 10;

#[derive(Debug, Default)]
pub struct DataLimit(OnceLock<u64>);

impl DataLimit {
    /// None without a quota, and until [`Self::load`].
    pub fn bytes(&self) -> Option<u64> {
        self.0.get().copied()
    }

    /// Sets the limit. The member must have caught up with its cluster, and holds `data_bytes`.
    pub fn load(&self, path: &Path, quota: u64, data_bytes: u64) {
        let limit = |baseline: u64| baseline.saturating_add(quota.saturating_mul(QUOTA_FACTOR));
        let stored = std::fs::read_to_string(path).ok();
        let stored = stored.and_then(|text| text.strip_suffix('\n')?.parse().ok());
        // Data far above the limit was written under a larger quota, or by an earlier release.
        let stored = stored.filter(|it| data_bytes.saturating_sub(quota) <= limit(*it));
        if stored.is_none()
            && let Err(error) = save(path, data_bytes)
        {
            tracing::warn!(path = %path.display(), %error, "failed to save the quota's baseline");
        }
        self.0.get_or_init(|| limit(stored.unwrap_or(data_bytes)));
    }
}

/// A file that a crash has cut short lacks its newline, and is written again at the next start.
fn save(path: &Path, baseline: u64) -> io::Result<()> {
    std::fs::write(path, format!("{baseline}\n"))
}
