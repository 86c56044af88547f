//! Runs fault windows until the time is up, checks each and reports the totals.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_testkit::deployment::Deployment;
use ballast_testkit::oracles::Kv;
use ballast_testkit::oracles::leases::{Expiring, Leases};
use ballast_testkit::oracles::reference::Reference;
use ballast_testkit::oracles::watch::Session;
use ballast_testkit::{part, seed};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::faults::{ALL, Fault, FaultContext, inject};
use super::linearize::{self, Verdict};
use super::record::{Clock, Kind, Op, Window};
use super::stale::serializable;
use super::summary::Summary;
use super::traffic::{self, Shared};
use super::watching::Watchers;
use crate::faults::network::Network;
use crate::host::{packages, tools};
use crate::progress::{Progress, say};
use crate::servers::members::{Members, Setup};
use crate::servers::store_server::{Client, Program};
use crate::wait;

/// A short log, so that a member that was down during a window needs a snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=300", "--snapshot-catchup-entries=100"];
/// From the end of a fault until all members serve.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// From the end of the load until every watcher has received all events.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an overdue lease may take to expire under a stable leader: several times its TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(15);
const HASH_TIMEOUT: Duration = Duration::from_secs(20);
const WINDOW_TIMEOUT: Duration = Duration::from_mins(4);
/// How long the load runs before the fault and after the recovery.
const QUIET_TIME: Duration = Duration::from_millis(400);
/// A write of unknown outcome may still take effect this many windows later.
const UNKNOWN_WINDOWS: usize = 3;
/// How many histories porcupine may still be checking when the next window starts.
const PENDING_CHECKS_MAX: usize = 1;

/// Arguments of `ballast-e2e nemesis`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// How long to run.
    #[arg(long, default_value_t = 1.0)]
    pub minutes: f64,
    /// Determines the flags, the faults and their targets; by default `BALLAST_SEED` chooses it.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Real etcd instead of the program under test.
    #[arg(long)]
    pub etcd: bool,
    /// Another build, to upgrade to and back.
    #[arg(long)]
    pub other: Option<PathBuf>,
    /// Keep members of both builds in the cluster throughout.
    #[arg(long, requires = "other")]
    pub mixed: bool,
    /// Let the peers talk without mutual TLS.
    #[arg(long)]
    pub plaintext: bool,
    /// Only these faults.
    #[arg(long, value_delimiter = ',')]
    pub fault: Vec<Fault>,
    /// Leave out these faults.
    #[arg(long, value_delimiter = ',')]
    pub without: Vec<Fault>,
    /// The size of the cluster.
    #[arg(long, default_value_t = 3)]
    pub members: usize,
    /// An extra flag for the members; may be repeated.
    #[arg(long)]
    pub flag: Vec<String>,
    /// Write the results into this Markdown page.
    #[arg(long)]
    pub report: Option<PathBuf>,
}

/// Runs the nemesis, and stops at the first window that fails a check.
pub fn run(args: &Args) -> Result<()> {
    tools::ensure(&["etcd", "linearize"], &Progress::new())?;
    let program = if args.etcd {
        Program::etcd()?
    } else {
        packages::ensure_named(&["libfaketime"])?;
        Program::under_test()?
    };
    // The parts of a suite take consecutive seeds, and with them different flags.
    let seed_of_part = || seed::one() + part::requested().number as u64 - 1;
    let seed = args.seed.unwrap_or_else(seed_of_part);
    // etcd lacks one of the operator's flags.
    let deployment = if args.etcd {
        Deployment::Defaults
    } else {
        Deployment::of_seed(seed)
    };
    say(&format!(
        "{}: seed {seed}, flags: {deployment:?}",
        program.name
    ));

    let folder = tempfile::Builder::new()
        .prefix("ballast-nemesis-")
        .tempdir()?;
    linearize::self_test(folder.path())?;

    let deployed = deployment.flags();
    let flags: Vec<&str> = (deployed.iter().map(String::as_str))
        .chain(FLAGS)
        .chain(args.flag.iter().map(String::as_str))
        .collect();
    let mut setup = Setup::new(program.clone(), &flags);
    setup.power_cut_fs = true;
    // libfaketime cannot shift the clock of etcd, which is linked statically.
    setup.clocks = !args.etcd;
    if !args.plaintext {
        setup.use_peer_tls()?;
    }
    let outcome = Network::run(|network| async {
        setup.network = Some(network);
        let members = Members::start(setup, args.members).await?;
        let mut nemesis = Nemesis::new(members, seed, args, folder.path())?;
        let outcome = nemesis.run(args).await;
        if outcome.is_err() {
            nemesis.members.keep_logs(&folder.path().join("logs"))?;
        }
        outcome
    });
    match outcome {
        Ok(summary) => {
            say(&summary.line());
            if let Some(path) = &args.report {
                summary.write(path)?;
            }
            Ok(())
        }
        Err(error) => {
            let folder = folder.keep();
            Err(error.context(format!(
                "the nemesis failed with seed {seed}; histories and logs are in {}",
                folder.display()
            )))
        }
    }
}

struct Nemesis {
    members: Members,
    builds: Vec<Program>,
    random: StdRng,
    clock: Clock,
    next: Arc<AtomicU64>,
    reference: Reference,
    leases: Leases,
    /// Writes of unknown outcome, each with the number of its window.
    unknown: Vec<(usize, Op)>,
    summary: Summary,
    folder: PathBuf,
    pending_checks: JoinSet<Result<Verdict>>,
}

impl Nemesis {
    fn new(members: Members, seed: u64, args: &Args, folder: &Path) -> Result<Self> {
        let program = members.setup.program.clone();
        let other = if let Some(path) = &args.other {
            path.canonicalize()?
        } else {
            // With a copy of the same build, an upgrade is a plain rolling restart.
            let copy = folder.join(format!("{}-other", program.name));
            std::fs::copy(&program.path, &copy)?;
            copy
        };
        let other = Program {
            name: program.name.clone(),
            path: other,
        };
        Ok(Self {
            summary: Summary {
                program: program.name.clone(),
                members: args.members,
                seed,
                ..Summary::default()
            },
            members,
            builds: vec![program, other],
            random: StdRng::seed_from_u64(seed),
            clock: Clock::start(),
            next: Arc::new(AtomicU64::new(1)),
            reference: Reference::default(),
            leases: Leases::default(),
            unknown: Vec::new(),
            folder: folder.to_owned(),
            pending_checks: JoinSet::new(),
        })
    }

    async fn run(&mut self, args: &Args) -> Result<Summary> {
        let faults: Vec<Fault> = ALL
            .into_iter()
            .filter(|fault| args.fault.is_empty() || args.fault.contains(fault))
            .filter(|fault| !args.without.contains(fault))
            // etcd's clock cannot be shifted, and etcd lets an initial member with an empty disk
            // vote.
            .filter(|fault| !args.etcd || !matches!(fault, Fault::ClockJump | Fault::EmptyDisk))
            .collect();
        ensure!(!faults.is_empty(), "the options exclude all faults");
        let begun = wait::now();
        let time = Duration::from_secs_f64(args.minutes * 60.0);
        let mut number = 0;
        // Popped first, so that the builds are mixed before any other fault.
        let mut remaining = Vec::from_iter(args.mixed.then_some(Fault::Upgrade));
        while begun.elapsed() < time {
            if remaining.is_empty() {
                remaining.clone_from(&faults);
                remaining.shuffle(&mut self.random);
            }
            let fault = remaining.pop().context("no fault to inject")?;
            let window = self.window(number, fault, args);
            tokio::time::timeout(WINDOW_TIMEOUT, window)
                .await
                .with_context(|| format!("timed out after {WINDOW_TIMEOUT:?}"))
                .and_then(|done| done)
                .with_context(|| format!("window {number} ({})", fault.name()))?;
            number += 1;
            self.collect(PENDING_CHECKS_MAX).await?;
        }
        self.collect(0).await?;
        self.summary.time = begun.elapsed();
        self.summary.leases = self.leases.checked;
        self.summary.revisions = self.reference.head();
        Ok(std::mem::take(&mut self.summary))
    }

    async fn window(&mut self, number: usize, fault: Fault, args: &Args) -> Result<()> {
        let before = self.reference.head();
        let state: Vec<Kv> = self.reference.state().values().cloned().collect();
        let begun = self.clock.now_ns();
        let clients = self.members.clients()?;
        let shared = Arc::new(Shared::new(self.clock, Arc::clone(&self.next), before));
        let seed = self.random.random();
        let watching = Watchers::start(&shared, &clients, before, seed);
        let load = tokio::spawn({
            let (shared, clients) = (Arc::clone(&shared), clients.clone());
            async move { traffic::run(&shared, &clients, seed).await }
        });
        tokio::time::sleep(QUIET_TIME).await;
        let context = FaultContext {
            shared: &shared,
            watching: &watching,
            builds: &self.builds,
            is_service_promised: !args.etcd && args.other.is_none(),
            is_mixed: args.mixed,
        };
        let injected = inject(fault, &mut self.members, &mut self.random, &context).await?;
        let undone = wait::now();
        self.members.wait_healthy(RECOVERY_TIMEOUT).await?;
        let recovered = undone.elapsed();
        tokio::time::sleep(QUIET_TIME).await;
        shared.stop.store(true, Ordering::Release);
        load.await?;

        let head = self.head(&clients).await?;
        self.wait_delivered(&watching, head).await?;
        let sessions = watching.end().await;
        self.extend_reference(&sessions, head)?;
        let (ops, expiring) = shared.take();
        (self.reference).compact(shared.compacted.load(Ordering::Acquire));
        let violations = self
            .check_window(number, &sessions, &ops, expiring, &clients[0])
            .await;
        let window = Window {
            number,
            fault: fault.name(),
            revision: before,
            kvs: state,
            ops: (self.unknown.iter().map(|(_, op)| op.clone()))
                .chain(ops.clone())
                .collect(),
            events: (self.reference.between(before, self.reference.head()))
                .flat_map(|(_, events)| events.clone())
                .collect(),
            begun,
            ended: self.clock.now_ns(),
        };
        let file = self.folder.join(format!("window-{number}.json"));
        std::fs::write(&file, serde_json::to_vec(&window)?)?;
        if !violations.is_empty() {
            let text = violations.join("\n");
            std::fs::write(self.folder.join("sessions.txt"), format!("{sessions:#?}"))?;
            bail!(
                "{injected}\n{}",
                text.chars().take(6_000).collect::<String>()
            );
        }
        self.compare_hashes(&clients).await?;
        self.pending_checks
            .spawn_blocking(move || linearize::check(&file, true));
        self.count(fault, &shared, &sessions, &window);
        self.keep_unknown(number, ops, &window);
        say(&format!(
            "window {number}: {}, {injected}; healthy after {:.1} s; {} requests, {} changes",
            fault.name(),
            recovered.as_secs_f64(),
            window.ops.len(),
            window.events.len()
        ));
        Ok(())
    }

    /// Checks the window's watches, serializable reads and lease expiries against the reference.
    async fn check_window(
        &mut self,
        number: usize,
        sessions: &[(bool, Session)],
        ops: &[Op],
        expiring: Vec<Expiring>,
        client: &Client,
    ) -> Vec<String> {
        let mut violations = std::mem::take(&mut self.reference.violations);
        for (_, session) in sessions {
            violations.extend(session.check(&self.reference));
        }
        violations.extend(serializable(ops, &self.reference));
        violations.extend(self.leases.check(number, expiring, &self.reference));
        for key in std::mem::take(&mut self.leases.overdue) {
            if let Err(error) = wait_expired(client, &key).await {
                violations.push(format!("{error:#}"));
            }
        }
        violations
    }

    /// Returns the revision of a linearizable read.
    async fn head(&self, clients: &[Client]) -> Result<i64> {
        let request = pb::RangeRequest {
            key: "health".into(),
            ..pb::RangeRequest::default()
        };
        let answer = clients[0].kv.clone().range(request).await?.into_inner();
        Ok(answer.header.context("no response header")?.revision)
    }

    async fn wait_delivered(&self, watching: &Watchers, head: i64) -> Result<()> {
        let what = format!("all watchers reach revision {head}");
        wait::wait_for(&what, DELIVERY_TIMEOUT, || {
            let delivered = watching.delivered();
            async move {
                ensure!(
                    delivered.iter().all(|&delivered| delivered >= head),
                    "the watchers are at {delivered:?}"
                );
                Ok(Some(()))
            }
        })
        .await
    }

    /// Adds the events of the whole-keyspace watchers to the reference.
    fn extend_reference(&mut self, sessions: &[(bool, Session)], head: i64) -> Result<()> {
        for (_, session) in sessions
            .iter()
            .filter(|(whole_keyspace, _)| *whole_keyspace)
        {
            for response in &session.responses {
                for events in response
                    .events
                    .chunk_by(|a, b| a.kv.modified == b.kv.modified)
                {
                    self.reference.add(events[0].kv.modified, events);
                    for event in events {
                        self.leases.observe(event, response.at);
                    }
                }
            }
        }
        ensure!(
            self.reference.head() >= head,
            "no watcher received revision {}, the head is {head}",
            self.reference.head() + 1
        );
        Ok(())
    }

    async fn compare_hashes(&mut self, clients: &[Client]) -> Result<()> {
        let revision = self.reference.head();
        wait::wait_for("HashKV of all members", HASH_TIMEOUT, || async {
            let mut hashes = Vec::new();
            for client in clients {
                let request = pb::HashKvRequest { revision };
                let answer = client.maintenance.clone().hash_kv(request).await?;
                let answer = answer.into_inner();
                hashes.push((answer.hash, answer.compact_revision, answer.hash_revision));
            }
            let same = hashes.iter().all(|hash| *hash == hashes[0]);
            ensure!(same, "HashKV differs at revision {revision}: {hashes:?}");
            Ok(Some(()))
        })
        .await?;
        self.summary.hashes += 1;
        Ok(())
    }

    fn count(
        &mut self,
        fault: Fault,
        shared: &Shared,
        sessions: &[(bool, Session)],
        window: &Window,
    ) {
        let summary = &mut self.summary;
        summary.windows += 1;
        *summary.faults.entry(fault).or_default() += 1;
        for ((kind, known), count) in shared.counts() {
            let (answered, lost) = summary.requests.entry(kind).or_default();
            *(if known { answered } else { lost }) += count;
        }
        summary.sessions += sessions.len() as u64;
        let responses = sessions.iter().flat_map(|(_, session)| &session.responses);
        summary.events += responses
            .map(|response| response.events.len() as u64)
            .sum::<u64>();
        let mut answers: Vec<i64> = (window.ops.iter())
            .filter(|op| op.known && matches!(op.kind, Kind::Put | Kind::Pair))
            .map(|op| op.back)
            .collect();
        answers.sort_unstable();
        let gap = answers.windows(2).map(|pair| pair[1] - pair[0]).max();
        let gap = Duration::from_nanos(gap.unwrap_or_default().unsigned_abs());
        summary.longest_gap = summary.longest_gap.max(gap);
    }

    /// Keeps the writes of unknown outcome that no event accounts for, for the next windows.
    fn keep_unknown(&mut self, number: usize, ops: Vec<Op>, window: &Window) {
        let done: HashSet<&str> = (window.events.iter())
            .map(|event| event.kv.value.as_str())
            .collect();
        self.unknown.extend(ops.into_iter().map(|op| (number, op)));
        self.unknown.retain(|(since, op)| {
            op.is_unknown_write()
                && since + UNKNOWN_WINDOWS > number
                && !done.contains(op.value.as_str())
        });
    }

    /// Waits until at most `left` histories are still being checked.
    async fn collect(&mut self, left: usize) -> Result<()> {
        while self.pending_checks.len() > left {
            let Some(verdict) = self.pending_checks.join_next().await else {
                break;
            };
            let verdict = verdict??;
            ensure!(
                verdict.result == "ok",
                "{}: {}: {}",
                verdict.window(),
                verdict.result,
                verdict.message
            );
            self.summary.linearizable += 1;
            self.summary.checked_steps += verdict.operations;
            std::fs::remove_file(&verdict.file)?;
        }
        Ok(())
    }
}

/// Waits until the key of an expiring lease is deleted.
async fn wait_expired(client: &Client, key: &str) -> Result<()> {
    let what = format!("the lease of {key} expires");
    wait::wait_for(&what, EXPIRY_TIMEOUT, || async {
        let request = pb::RangeRequest {
            key: key.to_owned().into(),
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let answer = client.kv.clone().range(request).await?.into_inner();
        ensure!(answer.count == 0, "the key still exists");
        Ok(Some(()))
    })
    .await
}
