//! Takes a tenant's control plane through a month on one store, with all periods shortened.
//!
//! Once the month has begun, only the tenant and `events.rs` change anything. A failed check ends
//! nothing: all of them go into `soak.md` in the cache. `BALLAST_SOAK_DAYS` shortens the month, and
//! `BALLAST_SOAK_EVENTS=a,b` selects events.

mod events;
mod journal;
mod prometheus;
mod report;
mod tenant;
mod verdict;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::images;
use ballast_e2e::kubernetes::{operator, s3};
use ballast_e2e::servers::released::{self, PREVIOUS};
use ballast_e2e::wait::now;
use serde_json::json;

use crate::scenarios::members::{self, RESERVED};
use crate::scenarios::store::Store;
use crate::scenarios::world::{World, is, until};
use crate::scenarios::writer::Writer;
use events::{EVENTS, Event};
use journal::Journal;
use prometheus::Prometheus;
use tenant::Tenant;

/// A day of the calendar, in seconds. Schedules, retention and certificates count in such days.
const DAY_SECS: u64 = 35;
const MONTH_DAYS: u64 = 30;
/// Certificates are renewed after two thirds of this, a day before their alert would be due.
const CERTIFICATE_DAYS: u64 = 24;
/// What waits are divided by, such as an alert's `for`. They cannot shrink as much as the
/// calendar, because a pod starts no faster here than elsewhere. `update.soakSeconds` stays as it
/// is, because it waits for clients, whose timeouts do not shrink.
const WAIT_FACTOR: u64 = 10;

/// What the events act on and the verdict reads.
struct Soak<'a> {
    store: &'a Store<'a>,
    writer: Writer<'a>,
    tenant: Tenant<'a>,
    prometheus: Prometheus<'a>,
    journal: Journal,
    plan: Plan,
    /// When the harness began to start Kubernetes.
    launched: Instant,
}

struct Plan {
    days: u64,
    events: Vec<&'static Event>,
    /// The archive of the previous release's image, if the month begins with an upgrade.
    first_image: Option<PathBuf>,
}

/// An event, or the quiet time between two.
struct Phase {
    event: Option<&'static Event>,
    /// Seconds since the month began.
    from: f64,
    to: f64,
    outcome: Result<String>,
    alerts: Result<Vec<String>>,
}

impl Phase {
    fn name(&self) -> &'static str {
        self.event.map_or("quiet", |event| event.name)
    }
}

impl Plan {
    fn from_environment() -> Result<Self> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let days = variable("BALLAST_SOAK_DAYS").map_or(Ok(MONTH_DAYS), |days| {
            let valid = days.parse().ok().filter(|n| (1..=MONTH_DAYS).contains(n));
            valid.with_context(|| format!("DAYS={days}: expected 1 to {MONTH_DAYS}"))
        })?;
        let known: Vec<&str> = EVENTS.iter().map(|event| event.name).collect();
        let names = variable("BALLAST_SOAK_EVENTS").unwrap_or_else(|| known.join(","));
        let names: Vec<&str> = names.split(',').filter(|name| *name != "none").collect();
        for name in &names {
            ensure!(
                known.contains(name),
                "EVENTS: no event is named {name:?}: expected none, or some of {}",
                known.join(",")
            );
        }

        let events = EVENTS.iter().filter(|event| names.contains(&event.name));
        let previous = || images::store_with(&released::optimised_server(PREVIOUS)?.path, PREVIOUS);
        Ok(Self {
            days,
            events: events.collect(),
            first_image: names.contains(&"upgrade").then(previous).transpose()?,
        })
    }
}

#[test]
#[ignore = "takes 20 minutes; `make soak` runs it"]
fn a_month_passes_without_a_person() -> Result<()> {
    let (plan, launched) = (Plan::from_environment()?, now());
    let world = World::start()?;
    let store = Store::new(&world, "default", "store");
    let soak = Soak::start(&store, plan, launched).with_context(|| store.describe())?;
    let phases = soak.journal.during(&store, || soak.month());
    report::publish(&soak, &phases, &verdict::checks(&soak, &phases))
}

/// Creates the store, with a member on each shared node and one on a node that events may break.
fn create(store: &Store<'_>, first_image: Option<&Path>) -> Result<()> {
    members::add_own_node(store, 3)?;
    let affinity = json!({
        "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [{
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": {
                "ballast.dev/cluster": store.name,
                "app.kubernetes.io/component": "store",
            } },
        }] },
        // Kubernetes takes more than a day of this calendar to notice a lost node. A backup or
        // the archiver on it would raise alerts by chance.
        "nodeAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": [{
            "weight": 100,
            "preference": { "matchExpressions": [{ "key": RESERVED, "operator": "DoesNotExist" }] },
        }] },
    });
    let daily = format!("@every {DAY_SECS}s");
    let mut spec = json!({
        "replicas": 3,
        "affinity": affinity,
        "tolerations": [{ "key": RESERVED, "value": store.namespace }],
        "resources": { "requests": { "cpu": "200m" } },
        "quota": "10%",
        "storage": {
            "size": "512Mi",
            "autoGrow": { "maxSize": "2Gi", "stepPercent": 100, "minIntervalSeconds": 2 * DAY_SECS },
        },
        "defragmentation": { "minSize": "16Mi", "minIntervalSeconds": 600 / WAIT_FACTOR },
        "repair": { "replacementDelaySeconds": 300 / WAIT_FACTOR },
        "tls": { "validitySeconds": CERTIFICATE_DAYS * DAY_SECS },
        "backup": {
            "schedule": daily,
            "deadlineSeconds": 2 * DAY_SECS,
            "retention": { "count": 7, "minAgeSeconds": DAY_SECS },
            "verify": { "schedule": daily },
            "archive": { "baseEvery": format!("{DAY_SECS}s"), "keep": format!("{}s", 7 * DAY_SECS) },
            "storage": { "s3": {
                "endpoint": s3::ENDPOINT,
                "bucket": s3::BUCKET,
                "credentialsSecretRef": { "name": s3::SECRET },
            } },
        },
    });

    if let Some(archive) = first_image {
        let cluster = &store.world.cluster;
        for node in cluster.initial_nodes()? {
            node.import(archive)?;
        }
        for name in members::own_nodes(store)? {
            cluster.node(&name)?.import(archive)?;
        }
        spec["version"] = "0.6.0".into();
        spec["image"] = format!("ballast:{PREVIOUS}").into();
    }

    let spec = spec.to_string();
    store.create(&spec[1..spec.len() - 1])
}

impl<'a> Soak<'a> {
    fn start(store: &'a Store<'a>, plan: Plan, launched: Instant) -> Result<Self> {
        let deployment = format!("-n {} deployment/ballast-operator", operator::NAMESPACE);
        let [resync, patience] = [30, 1200].map(|seconds| seconds / WAIT_FACTOR);
        let waits = format!("RESYNC_SECONDS={resync} COMPACTION_PATIENCE_SECONDS={patience}");
        store
            .world
            .kubectl(&format!("set env {deployment} {waits}"), "")?;
        let rollout = format!("rollout status {deployment} --timeout=4m");
        store.world.kubectl(&rollout, "")?;
        create(store, plan.first_image.as_deref())?;
        store.say("the store is ready");
        let tenant = Tenant::start(store)?;
        store.say("the tenant's control plane is ready");
        let writer = Writer::start(store)?;
        store.wait_status("the first proofs", |status| is(status, "BackupVerified"))?;
        let prometheus = Prometheus::start(store.world)?;
        until("Prometheus scrapes all five pods", || {
            let targets = prometheus.labels("up == 1", "instance")?;
            ensure!(targets.len() == 5, "{targets:?}");
            Ok(())
        })?;
        // The gaps of the set-up are not the month's.
        writer.report()?;
        tenant.start_writing();
        Ok(Self {
            store,
            writer,
            tenant,
            prometheus,
            journal: Journal::new(),
            plan,
            launched,
        })
    }

    /// An event begins on its day, or when the one before it is over.
    fn month(&self) -> Vec<Phase> {
        let mut phases = Vec::new();
        for event in &self.plan.events {
            let day = event.day * self.plan.days / MONTH_DAYS;
            self.phase(&mut phases, None, || self.live_until(day));
            self.phase(&mut phases, Some(event), || {
                let outcome = (event.run)(self, event);
                let recovered = self.recover();
                outcome.and_then(|outcome| recovered.map(|()| outcome))
            });
        }
        self.phase(&mut phases, None, || {
            let outcome = self.live_until(self.plan.days);
            // The verdict says so if they stay too few.
            let _ = until("the last compaction", || verdict::compactions(self));
            outcome
        });
        phases
    }

    fn phase(
        &self,
        phases: &mut Vec<Phase>,
        event: Option<&'static Event>,
        run: impl FnOnce() -> Result<String>,
    ) {
        let from = phases.last().map_or(0.0, |last| last.to);
        if let Some(event) = event {
            self.journal.note(&format!("{} begins", event.name));
        }
        let outcome = run();
        let to = self.journal.seconds();
        let alerts = self.prometheus.fired_within(to - from);
        let phase = Phase {
            event,
            from,
            to,
            outcome,
            alerts,
        };
        self.journal.note(&report::summary(&phase));
        phases.push(phase);
    }

    /// The tenant rolls out its application once, and again each day until `day`.
    fn live_until(&self, day: u64) -> Result<String> {
        let mut outcome = Ok(String::new());
        loop {
            outcome = self.tenant.roll_out().and(outcome);
            let left = (day * DAY_SECS) as f64 - self.journal.seconds();
            std::thread::sleep(Duration::from_secs_f64(left.clamp(0.0, DAY_SECS as f64)));
            if left <= DAY_SECS as f64 {
                return outcome;
            }
        }
    }

    /// Waits until the store has healed by itself, and every alert has ended.
    fn recover(&self) -> Result<()> {
        self.store.settle()?;
        until("the alerts end", || {
            let firing = self.prometheus.firing()?;
            ensure!(firing.is_empty(), "{firing:?}");
            Ok(())
        })
    }
}
