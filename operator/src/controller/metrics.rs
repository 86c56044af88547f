//! Defines the Prometheus metrics of the operator and of its stores.
//!
//! Exact sizes are here rather than in the status, because they change constantly. The series of a
//! deleted StoreCluster are removed, or an alert on them would never resolve.

use prometheus::{
    HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder,
};

use crate::cluster::wait::Reason;
use crate::crd::conditions::{self, CLIENT_RESTART_NEEDED, DEGRADED, READY};
use crate::crd::{StoreClusterStatus, StoreSizes, role};

/// Every metric of the operator.
pub struct Metrics {
    registry: Registry,
    reconciles: IntCounterVec,
    failures: IntCounterVec,
    steps: IntCounterVec,
    duration: HistogramVec,
    ready: IntGaugeVec,
    db_size: IntGaugeVec,
    db_in_use: IntGaugeVec,
    quota: IntGaugeVec,
    no_space: IntGaugeVec,
    last_backup: IntGaugeVec,
    voters: IntGaugeVec,
    ready_voters: IntGaugeVec,
    degraded: IntGaugeVec,
    certificate_expiry: IntGaugeVec,
    client_restart_needed: IntGaugeVec,
}

const CLUSTER: [&str; 2] = ["namespace", "name"];

impl Metrics {
    /// Registers all metrics in a new registry.
    pub fn new() -> Self {
        let registry = Registry::new();
        let counter = |name: &str, help: &str, labels: &[&str]| {
            let metric = IntCounterVec::new(Opts::new(name, help), labels);
            register(&registry, metric)
        };
        let gauge = |name: &str, help: &str| {
            let metric = IntGaugeVec::new(Opts::new(name, help), &CLUSTER);
            register(&registry, metric)
        };
        let seconds = HistogramOpts::new(
            "ballast_operator_reconcile_duration_seconds",
            "Duration of a reconcile pass.",
        );
        Self {
            reconciles: counter(
                "ballast_operator_reconciles_total",
                "Reconcile passes, by kind.",
                &["kind"],
            ),
            failures: counter(
                "ballast_operator_reconcile_failures_total",
                "Failed reconcile passes, by kind and stage.",
                &["kind", "stage"],
            ),
            steps: counter(
                "ballast_operator_steps_total",
                "Steps the planner chose, by name.",
                &["step"],
            ),
            duration: register(&registry, HistogramVec::new(seconds, &["kind"])),
            ready: gauge(
                "ballast_operator_cluster_ready",
                "1 while the store is Ready.",
            ),
            db_size: gauge(
                "ballast_operator_cluster_db_size_bytes",
                "Size of the database in bytes.",
            ),
            db_in_use: gauge(
                "ballast_operator_cluster_db_size_in_use_bytes",
                "Bytes of the database that hold live data.",
            ),
            quota: gauge(
                "ballast_operator_cluster_quota_bytes",
                "Quota the store reports.",
            ),
            no_space: gauge(
                "ballast_operator_cluster_no_space",
                "1 while the store's NOSPACE alarm is raised.",
            ),
            last_backup: gauge(
                "ballast_operator_cluster_last_backup_timestamp_seconds",
                "Completion time of the newest successful backup.",
            ),
            voters: gauge(
                "ballast_operator_cluster_voters",
                "Voting members; 0 while hibernated.",
            ),
            ready_voters: gauge(
                "ballast_operator_cluster_ready_voters",
                "Voting members that are ready.",
            ),
            degraded: gauge(
                "ballast_operator_cluster_degraded",
                "1 while the store is Degraded.",
            ),
            certificate_expiry: gauge(
                "ballast_operator_cluster_certificate_expiry_timestamp_seconds",
                "Earliest expiry among the store's certificates.",
            ),
            client_restart_needed: gauge(
                "ballast_operator_cluster_client_restart_needed",
                "1 while clients must restart to load a new authority.",
            ),
            registry,
        }
    }

    pub fn reconciled(&self, kind: &str, seconds: f64) {
        self.reconciles.with_label_values(&[kind]).inc();
        self.duration.with_label_values(&[kind]).observe(seconds);
    }

    pub fn failed(&self, kind: &str, stage: &str) {
        self.failures.with_label_values(&[kind, stage]).inc();
    }

    pub fn step(&self, name: &str) {
        self.steps.with_label_values(&[name]).inc();
    }

    /// Updates the gauges of one store. `largest` has the exact sizes of its largest database.
    pub fn observed(
        &self,
        labels: [&str; 2],
        status: &StoreClusterStatus,
        largest: Option<StoreSizes>,
    ) {
        let set = |gauge: &IntGaugeVec, value: i64| gauge.with_label_values(&labels).set(value);
        let is = |type_| i64::from(conditions::is_true(&status.conditions, type_));
        set(&self.ready, is(READY));
        set(&self.degraded, is(DEGRADED));
        set(&self.client_restart_needed, is(CLIENT_RESTART_NEEDED));
        let voters = status
            .members
            .iter()
            .filter(|member| member.id.is_some() && member.role.as_deref() != Some(role::LEARNER));
        let hibernated = conditions::get(&status.conditions, READY)
            .is_some_and(|ready| ready.reason == Reason::Hibernated.name());
        set(
            &self.voters,
            if hibernated { 0 } else { voters.count() as i64 },
        );
        set(&self.ready_voters, status.ready_replicas.into());
        if let Some(sizes) = largest {
            set(&self.db_size, sizes.db_size);
            set(&self.db_in_use, sizes.db_size_in_use);
            set(&self.quota, sizes.quota);
            set(
                &self.no_space,
                status.alarms.iter().any(|alarm| alarm == "NOSPACE").into(),
            );
        }
        match &status.last_backup {
            Some(backup) => set(&self.last_backup, backup.time.0.as_second()),
            None => drop(self.last_backup.remove_label_values(&labels)),
        }
        match status
            .certificates
            .iter()
            .filter_map(|c| c.not_after.as_ref())
            .min()
        {
            Some(expiry) => set(&self.certificate_expiry, expiry.0.as_second()),
            None => drop(self.certificate_expiry.remove_label_values(&labels)),
        }
    }

    /// Drops the series of a deleted StoreCluster.
    pub fn forget(&self, namespace: &str, name: &str) {
        let gauges = [
            &self.ready,
            &self.db_size,
            &self.db_in_use,
            &self.quota,
            &self.no_space,
            &self.last_backup,
            &self.voters,
            &self.ready_voters,
            &self.degraded,
            &self.certificate_expiry,
            &self.client_restart_needed,
        ];
        for gauge in gauges {
            // Fails only if the series does not exist.
            let _ = gauge.remove_label_values(&[namespace, name]);
        }
    }

    /// All metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap_or_default()
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

fn register<M>(registry: &Registry, metric: prometheus::Result<M>) -> M
where
    M: prometheus::core::Collector + Clone + 'static,
{
    let metric = metric.expect("names and labels are constants");
    registry
        .register(Box::new(metric.clone()))
        .expect("metric names are unique");
    metric
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_a_deleted_cluster_are_gone() {
        let metrics = Metrics::new();
        metrics.observed(
            ["ns", "a"],
            &StoreClusterStatus::default(),
            Some(StoreSizes::default()),
        );
        assert!(metrics.render().contains("ballast_operator_cluster_ready"));
        metrics.forget("ns", "a");
        assert!(!metrics.render().contains("name=\"a\""));
    }
}
