//! What a member reports to a supervisor, such as the operator, beyond etcd's API.

/// The smallest memory limit, in MiB, under which no ordinary client gets a member killed.
pub const MEMORY_MIB_MIN: u32 = 128;

/// Exit statuses under `--detailed-exit-status`. Without that flag a member exits as etcd does.
pub mod exit {
    /// A flag, a variable or a file that a flag names is invalid.
    pub const BAD_CONFIG: u8 = 10;
    /// The log or the database is damaged. A restart cannot help.
    pub const DAMAGED: u8 = 11;
    /// The member ran before, and its data directory is now empty, or lacks entries that the member
    /// has acknowledged.
    pub const DATA_LOST: u8 = 12;
    /// The disk is full.
    pub const DISK_FULL: u8 = 13;
    /// The member was removed from its cluster.
    pub const REMOVED: u8 = 14;
}

/// Why a member has ended, where its exit status does not tell. It is the field `reason` of the
/// member's last log line, which Kubernetes keeps as the termination message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The log lacks entries that the member has acknowledged, and the rest of its data is intact.
    /// The exit status is [`exit::DATA_LOST`] only if the leader holds all of that data.
    SetBack,
}

impl ExitReason {
    pub fn name(self) -> &'static str {
        match self {
            Self::SetBack => "set-back",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::SetBack]
            .into_iter()
            .find(|reason| reason.name() == name)
    }
}

/// Metadata of the response to Maintenance.Status.
pub mod status {
    /// The Ballast release, such as `0.7.0`.
    pub const RELEASE: &str = "ballast-release";
    /// `true` while a defragmentation runs, otherwise `false`.
    pub const DEFRAGMENTING: &str = "ballast-defragmenting";
    /// `true` while the write-ahead log has no room on its disk, otherwise `false`.
    pub const DISK_FULL: &str = "ballast-disk-full";
    /// Bytes available on the file system of the database, in decimal. Absent if the
    /// file system does not answer.
    pub const DISK_FREE: &str = "ballast-disk-free";
    /// Bytes by which the write-ahead log may still grow while the store keeps its size, in
    /// decimal.
    pub const LOG_GROWTH_BYTES: &str = "ballast-log-growth-bytes";
    /// Bytes of all records before compression, in decimal.
    pub const DATA_BYTES: &str = "ballast-data-bytes";
    /// The value of [`DATA_BYTES`] at which the member raises NOSPACE. Absent without a quota.
    pub const DATA_LIMIT_BYTES: &str = "ballast-data-limit-bytes";
    /// The revision of the last compaction, or 0. This and the five below are in decimal.
    /// Their times count from the member's start at the most.
    pub const COMPACT_REVISION: &str = "ballast-compact-revision";
    /// The age of the oldest revision above the compact revision. Absent if there is none.
    pub const HISTORY_SECONDS: &str = "ballast-history-seconds";
    /// The age of the newest such revision.
    pub const IDLE_SECONDS: &str = "ballast-idle-seconds";
    /// The time since kube-apiserver's `compact_rev_key` changed. Absent if that is not known.
    pub const COMPACT_KEY_SECONDS: &str = "ballast-compact-key-seconds";
    /// The time since a client last compacted through this member. Absent if none has.
    pub const CLIENT_COMPACT_SECONDS: &str = "ballast-client-compact-seconds";
    /// The revision of that compaction.
    pub const CLIENT_COMPACT_REVISION: &str = "ballast-client-compact-revision";
    /// `true` under `--auto-compaction-retention`, otherwise `false`.
    pub const AUTO_COMPACTION: &str = "ballast-auto-compaction";
    /// The estimated memory of all keys, their history and the leases, in decimal.
    pub const INDEX_BYTES: &str = "ballast-index-bytes";
    /// The value of [`INDEX_BYTES`] from which new keys are refused.
    pub const INDEX_LIMIT_BYTES: &str = "ballast-index-limit-bytes";
    /// The leases' part of [`INDEX_BYTES`].
    pub const LEASE_BYTES: &str = "ballast-lease-bytes";
    /// A random number for each start, which tells two servers with the same IDs apart.
    pub const PROCESS: &str = "ballast-process";
    /// A `ballast.v1.Timings`.
    pub const TIMINGS: &str = "ballast-timings-bin";
    /// A `ballast.v1.Mismatches`. Absent if there are none.
    pub const MISMATCHES: &str = "ballast-mismatches-bin";
    /// A `ballast.v1.Losses` with those that nobody has accepted. Absent if there are none.
    pub const LOSSES: &str = "ballast-losses-bin";
    /// Which clients the member serves: a value of [`super::admission`].
    pub const ADMISSION: &str = "ballast-admission";
    /// Hexadecimal SHA-256 of the `--cert-file` that the next handshake will use.
    pub const CERT_SHA256: &str = "ballast-cert-sha256";
    /// Hexadecimal SHA-256 of the `--trusted-ca-file` that the next handshake will use.
    pub const CA_SHA256: &str = "ballast-ca-sha256";
}

/// The values of [`status::ADMISSION`].
pub mod admission {
    /// Every client may do everything.
    pub const ALL: &str = "all";
    /// Authentication is enabled.
    pub const BY_PERMISSION: &str = "by-permission";
    /// The role of `--await-role` does not exist yet.
    pub const CLOSED: &str = "closed";
}

/// The timings in the metadata of a Status response. None from etcd.
#[cfg(feature = "grpc")]
pub fn timings(metadata: &tonic::metadata::MetadataMap) -> Option<crate::ballast::v1::Timings> {
    prost::Message::decode(metadata.get_bin(status::TIMINGS)?.to_bytes().ok()?).ok()
}

/// How the member's data differs from its peers', by the metadata of a Status response.
#[cfg(feature = "grpc")]
pub fn mismatches(metadata: &tonic::metadata::MetadataMap) -> crate::ballast::v1::Mismatches {
    let bytes = metadata.get_bin(status::MISMATCHES);
    let bytes = bytes.and_then(|value| value.to_bytes().ok());
    prost::Message::decode(bytes.unwrap_or_default()).unwrap_or_default()
}

/// The losses of writes that nobody has accepted, by the metadata of a Status response.
#[cfg(feature = "grpc")]
pub fn losses(metadata: &tonic::metadata::MetadataMap) -> Vec<crate::ballast::v1::Loss> {
    let bytes = metadata.get_bin(status::LOSSES);
    let bytes = bytes.and_then(|value| value.to_bytes().ok());
    let known: crate::ballast::v1::Losses =
        prost::Message::decode(bytes.unwrap_or_default()).unwrap_or_default();
    known.losses
}
