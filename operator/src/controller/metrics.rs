//! Defines the Prometheus metrics of the operator and of its stores.
//!
//! Exact sizes are here rather than in the status, because they change constantly. The series of a
//! deleted StoreCluster are removed, or an alert on them would never resolve.

use prometheus::{
    HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder,
};

use crate::cluster::status::{Proofs, unreplaced};
use crate::cluster::view::View;
use crate::cluster::wait::Reason;
use crate::crd::conditions::{self, ARCHIVING, CLIENT_RESTART_NEEDED, COMPACTING, DEGRADED, READY};
use crate::crd::{StoreBackup, StoreClusterStatus, StoreSizes, role};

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
    maintenance: IntGaugeVec,
    /// One for each of `CHORE_GAUGES`.
    chores: [IntGaugeVec; CHORE_GAUGES.len()],
}

/// What the gauges of a store's archive, proofs, compaction and growth are computed from.
struct Chores<'a> {
    status: &'a StoreClusterStatus,
    view: &'a View,
    proofs: Vec<Proofs>,
}

/// A gauge's name, its help, and its value. Without a value the store has no such series.
type Gauge = (&'static str, &'static str, fn(&Chores<'_>) -> Option<i64>);

const CHORE_GAUGES: [Gauge; 19] = [
    (
        "ballast_operator_cluster_backup_missing",
        "1 while a backup's file is gone, and the store has no newer good backup.",
        |store| {
            store.view.desired.backup.as_ref()?;
            Some(
                unreplaced(store.view, StoreBackup::is_missing)
                    .is_some()
                    .into(),
            )
        },
    ),
    (
        "ballast_operator_cluster_without_backup_since_timestamp_seconds",
        "When the store was created; present only while it has a schedule and no good backup.",
        |store| {
            let desired = &store.view.desired;
            let spec = desired.backup.as_ref()?;
            let is_scheduled = spec.schedule.is_some() || spec.schedule_error.is_some();
            (is_scheduled && store.status.last_backup.is_none()).then_some(desired.created)
        },
    ),
    (
        "ballast_operator_cluster_open_to_all_clients",
        "1 while authentication is off; absent unless the spec suggests that it should be on.",
        |store| {
            let condition = conditions::get(&store.status.conditions, conditions::AUTHENTICATED)?;
            let is_open = condition.reason == conditions::reason::OPEN_TO_ALL_CLIENTS;
            let desired = &store.view.desired;
            (desired.auth.expects_separation() && desired.replicas > 0).then_some(is_open.into())
        },
    ),
    (
        "ballast_operator_cluster_writes_lost",
        "1 while the store lacks writes that it once had, and nobody has accepted that.",
        |store| Some(store.status.lost_writes.is_some().into()),
    ),
    (
        "ballast_operator_cluster_unmanaged",
        "1 while the store runs, or asks for, a release that the operator does not manage.",
        |store| Some(conditions::is_true(&store.status.conditions, conditions::UNMANAGED).into()),
    ),
    (
        "ballast_operator_cluster_concentrated",
        "1 while one node, or one of several zones, holds a majority of the voters.",
        |store| {
            Some(conditions::is_true(&store.status.conditions, conditions::CONCENTRATED).into())
        },
    ),
    (
        "ballast_operator_cluster_move_problem",
        "1 while a mirror does not follow its source, or the old store answers after the switch.",
        |store| {
            let condition = conditions::get(&store.status.conditions, conditions::MIRRORING)?;
            let is_fine =
                condition.status == "True" || condition.reason == conditions::reason::SWITCHED;
            (store.view.desired.replicas > 0).then_some((!is_fine).into())
        },
    ),
    (
        "ballast_operator_cluster_archiving",
        "1 while the archive is current; absent while hibernated.",
        |store| {
            let is_archiving = conditions::is_true(&store.status.conditions, ARCHIVING);
            store.should_archive().then_some(is_archiving.into())
        },
    ),
    (
        "ballast_operator_cluster_archive_lag_seconds",
        "Age of the newest point that the archive can restore.",
        |store| store.lag().filter(|_| store.should_archive()),
    ),
    (
        "ballast_operator_cluster_archive_restorable_from_timestamp_seconds",
        "The oldest point that the archive can restore.",
        |store| {
            let oldest = store.status.archive.as_ref()?.restorable_from.as_ref();
            Some(oldest?.0.as_second())
        },
    ),
    (
        "ballast_operator_cluster_archive_gaps",
        "Intervals that the archive cannot restore.",
        |store| Some(store.view.archiver.state()?.gaps.len() as i64),
    ),
    (
        "ballast_operator_cluster_proof_failed",
        "1 while the newest proof of the archive or of a backup has failed.",
        |store| store.proofs.iter().map(|p| p.has_failed().into()).max(),
    ),
    (
        "ballast_operator_cluster_last_proof_timestamp_seconds",
        "When a proof last passed; the older of the archive's and the backups'.",
        |store| store.proofs.iter().filter_map(|p| p.passed).min(),
    ),
    (
        "ballast_operator_cluster_proof_deadline_timestamp_seconds",
        "When no proof will have passed for two periods.",
        |store| store.proofs.iter().filter_map(|p| p.deadline).min(),
    ),
    (
        "ballast_operator_cluster_restore_seconds",
        "Duration of the restore in the newest proof.",
        |store| store.proofs.iter().filter_map(|p| p.restore_secs).max(),
    ),
    (
        "ballast_operator_cluster_compacting",
        "0 while nobody compacts the store, or two do; absent while hibernated.",
        |store| {
            let condition = conditions::get(&store.status.conditions, COMPACTING)?;
            (store.view.desired.replicas > 0).then(|| (condition.status != "False").into())
        },
    ),
    (
        "ballast_operator_cluster_history_seconds",
        "Age of the oldest revision that is not compacted.",
        |store| store.view.histories().map(|it| it.oldest_secs).max(),
    ),
    (
        "ballast_operator_cluster_volume_bytes",
        "Requested size of the smallest data volume.",
        |store| {
            let volumes = store.view.voters().filter_map(|it| it.volume.as_ref());
            volumes.map(|volume| volume.requested).min()
        },
    ),
    (
        "ballast_operator_cluster_volume_max_bytes",
        "The ceiling of storage.autoGrow.",
        |store| Some(store.view.desired.auto_grow.as_ref()?.max_bytes),
    ),
];

impl Chores<'_> {
    fn should_archive(&self) -> bool {
        self.view.desired.archive().is_some() && self.view.desired.replicas > 0
    }

    /// Without an answer from the archiver, the status gives an upper bound.
    fn lag(&self) -> Option<i64> {
        let recorded = || {
            let newest = self.status.archive.as_ref()?.restorable_to.as_ref()?;
            Some(self.view.now - newest.0.as_second())
        };
        let reported = self.view.archiver.state().and_then(|s| s.lag_seconds);
        reported.map(|lag| lag.ceil() as i64).or_else(recorded)
    }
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
            maintenance: maintenance_gauge(&registry),
            chores: CHORE_GAUGES.map(|(name, help, _)| gauge(name, help)),
            registry,
        }
    }

    pub fn reconciled(&self, kind: &str, seconds: f64) {
        self.reconciles.with_label_values(&[kind]).inc();
        self.duration.with_label_values(&[kind]).observe(seconds);
        // `rate` misses the failure with which a series begins.
        for stage in ["observe", "apply", "status", "finalizer", "cleanup", "pass"] {
            self.failures.with_label_values(&[kind, stage]);
        }
    }

    pub fn failed(&self, kind: &str, stage: &str) {
        self.failures.with_label_values(&[kind, stage]).inc();
    }

    pub fn step(&self, name: &str) {
        self.steps.with_label_values(&[name]).inc();
    }

    pub fn observed_turns(&self, (running, waiting): (usize, usize)) {
        for (state, count) in [("running", running), ("waiting", waiting)] {
            let gauge = self.maintenance.with_label_values(&[state]);
            gauge.set(count as i64);
        }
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

    /// Updates the gauges of one store's archive, proofs, compaction and growth.
    pub fn observed_chores(&self, status: &StoreClusterStatus, view: &View) {
        let labels = [view.desired.namespace.as_str(), &view.desired.name];
        let store = Chores {
            status,
            view,
            proofs: Proofs::all(status, view),
        };
        for (gauge, (_, _, value)) in self.chores.iter().zip(CHORE_GAUGES) {
            match value(&store) {
                Some(value) => gauge.with_label_values(&labels).set(value),
                None => drop(gauge.remove_label_values(&labels)),
            }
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
        for gauge in gauges.into_iter().chain(&self.chores) {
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

fn maintenance_gauge(registry: &Registry) -> IntGaugeVec {
    let jobs = Opts::new(
        "ballast_operator_maintenance_jobs",
        "Backups, proofs and defragmentations that are running, or waiting for their turn.",
    );
    register(registry, IntGaugeVec::new(jobs, &["state"]))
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
