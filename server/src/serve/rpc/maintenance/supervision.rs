//! Builds the metadata of a Status response, which tells a supervisor what etcd's fields do not.

use ballast_api::ballast::v1::Losses;
use ballast_api::supervision::{admission, status};
use prost::Message as _;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::consensus::raft::DiskFault;
use crate::request::Context;
use crate::runtime::clock;

fn admitted_clients(context: &Context) -> &'static str {
    let (auth, settings) = (&context.auth, &context.auth_settings);
    if !settings.gate.is_open(auth) {
        admission::CLOSED
    } else if auth.epoch().is_enabled() && !settings.ignored {
        admission::BY_PERMISSION
    } else {
        admission::ALL
    }
}

pub(super) async fn status_metadata(context: &Context) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    let mut set = |name, value: &str| {
        let value = MetadataValue::try_from(value).expect("the values are ASCII");
        metadata.insert(name, value);
    };
    set(status::RELEASE, env!("CARGO_PKG_VERSION"));
    set(status::ADMISSION, admitted_clients(context));
    let defragmenting = context.defragmenter.is_running();
    set(status::DEFRAGMENTING, &defragmenting.to_string());
    let disk_full = context.raft.disk.fault() == Some(DiskFault::LogFull);
    set(status::DISK_FULL, &disk_full.to_string());
    let store = &context.store;
    let disk = context.reports.run(|| {
        (
            store.disk_free_bytes(),
            context.raft.log_growth_bytes(store),
        )
    });
    let (free, log_growth) = disk.await;
    if let Ok(bytes) = free {
        set(status::DISK_FREE, &bytes.to_string());
    }
    if let Ok(bytes) = log_growth {
        set(status::LOG_GROWTH_BYTES, &bytes.to_string());
    }
    set(status::DATA_BYTES, &context.store.data_bytes().to_string());
    if let Some(bytes) = context.data_limit.bytes() {
        set(status::DATA_LIMIT_BYTES, &bytes.to_string());
    }
    set(status::INDEX_BYTES, &context.index_bytes().to_string());
    set(status::LEASE_BYTES, &context.lease_bytes().to_string());
    set(status::PROCESS, &context.launch.process.to_string());
    let index_max = context.limits.memory.index_max();
    set(status::INDEX_LIMIT_BYTES, &index_max.to_string());
    let compact_revision = context.store.view().compact_revision().max(0);
    set(status::COMPACT_REVISION, &compact_revision.to_string());
    let is_automatic = context.compactions.is_automatic();
    set(status::AUTO_COMPACTION, &is_automatic.to_string());
    let ages = context.compactions.ages(clock::now());
    if let Some((oldest, newest)) = ages.history {
        set(status::HISTORY_SECONDS, &oldest.as_secs().to_string());
        set(status::IDLE_SECONDS, &newest.as_secs().to_string());
    }
    if let Some(age) = ages.key {
        set(status::COMPACT_KEY_SECONDS, &age.as_secs().to_string());
    }
    if let Some((revision, age)) = ages.requested {
        set(status::CLIENT_COMPACT_REVISION, &revision.to_string());
        set(status::CLIENT_COMPACT_SECONDS, &age.as_secs().to_string());
    }
    if let Some(digests) = context.client_tls.digests().await {
        set(status::CERT_SHA256, &digests.cert_file);
        if let Some(digest) = &digests.trusted_ca_file {
            set(status::CA_SHA256, digest);
        }
    }
    let timings = MetadataValue::from_bytes(&context.timings().encode_to_vec());
    metadata.insert_bin(status::TIMINGS, timings);
    let known = context.raft.verdict().published();
    if !known.mismatches.is_empty() {
        let known = MetadataValue::from_bytes(&known.encode_to_vec());
        metadata.insert_bin(status::MISMATCHES, known);
    }
    let lost = Losses {
        losses: context.losses.unaccepted(),
        ..Losses::default()
    };
    if !lost.losses.is_empty() {
        let lost = MetadataValue::from_bytes(&lost.encode_to_vec());
        metadata.insert_bin(status::LOSSES, lost);
    }
    metadata
}
