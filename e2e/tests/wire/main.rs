//! Suites that talk to real servers as etcd's clients and tools do.

mod archive_places;
mod auth;
mod clients;
mod cluster_growth;
mod cluster_reports;
mod diff_kv;
mod discovery;
mod etcdctl;
mod gateway;
mod membership_answers;
mod metrics;
mod mixed_releases;
mod names;
mod pprof;
mod puts;
mod reports;
mod snapshot;
mod snapshot_hundred;
mod tls;
