//! Runs a store with the operator's flags, and reaches it as kube-apiserver does.
//!
//! Promises: the flags come from the operator's own source, and etcd gets those that it has. Only
//! the quota differs from a StoreCluster's: no run reaches it.

// A dependency on the operator would add its whole crate to each build of the benchmarks.
#[path = "../../../../operator/core/src/cluster/build/common_flags.rs"]
mod common_flags;
mod endpoints;
mod store;
mod watcher;

use std::collections::BTreeMap;

use anyhow::Result;
use ballast_e2e::servers::members::Setup;
use ballast_e2e::servers::store_server::{Program, StoreServer};

pub(crate) use self::endpoints::Endpoints;
pub(crate) use self::store::Store;
pub(crate) use self::watcher::Watcher;

const QUOTA_BYTES: i64 = 64 << 30;
const UNKNOWN_TO_ETCD: [&str; 3] = [
    "--auto-defrag=",
    "--maintenance-client-cn=",
    "--backup-client-cn=",
];

/// The operator's flags without TLS. `extra` follows them, and so overrides them.
pub(crate) fn flags(program: &Program, extra: &[&str]) -> Vec<String> {
    common_flags::fixed(QUOTA_BYTES)
        .into_iter()
        .chain(common_flags::with_defaults(BTreeMap::new()))
        .filter(|flag| has_flag(program, flag))
        .chain(extra.iter().map(|&flag| flag.to_owned()))
        .collect()
}

fn has_flag(program: &Program, flag: &str) -> bool {
    !program.is_etcd() || !UNKNOWN_TO_ETCD.iter().any(|name| flag.starts_with(name))
}

/// The settings of a cluster without TLS.
pub(crate) fn setup(program: &Program, extra: &[&str]) -> Setup {
    Setup::new(program.clone(), &borrowed(&flags(program, extra)))
}

/// Starts one member without TLS.
pub(crate) async fn single_member(program: &Program, extra: &[&str]) -> Result<StoreServer> {
    StoreServer::start(program, &borrowed(&flags(program, extra))).await
}

pub(crate) fn borrowed(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}
