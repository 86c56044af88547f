//! Measures what is lost when the whole store, the archiver or the bucket dies under load.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{CompactionRequest, RangeRequest};
use ballast_e2e::diff::prefix_end;
use ballast_e2e::load::milliseconds;
use ballast_e2e::servers::archiver::{Archive, json};
use ballast_e2e::servers::buckets::BucketServer;
use ballast_e2e::servers::store_server::{Client, StoreServer};
use ballast_e2e::wait;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use super::writes::{self, KEYS, PREFIX};
use super::{Bench, Figure};
use crate::cost::{Cost, MIB};

const LOSS_ROUNDS: u64 = 10;
const OUTAGE: Duration = Duration::from_mins(5);
/// Often enough that the store drops history which the archiver has not read.
const OUTAGE_COMPACTIONS: u32 = 5;

pub(super) async fn loss(bench: &Bench) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let rounds = bench.scaled(LOSS_ROUNDS);
    for (interval, bound) in [(5, 7.0), (1, 3.0)] {
        let mut lost = Vec::new();
        for round in 0..rounds {
            // The last round ends just before an upload, when the most is at stake.
            let phase = (round as f64 + 0.9) / rounds as f64;
            let archive = bench.bucket.archive(&format!("loss-{interval}-{round}"))?;
            let seconds = loss_round(bench, &archive, interval, phase).await;
            lost.push(seconds.with_context(|| archive.url.clone())?);
        }
        let what = format!("seconds of writes lost at `--interval={interval}s`, worst round");
        figures.push(Figure::worst(what, lost).at_most(bound));
    }
    Ok(figures)
}

/// Kills everything at `phase` of the interval after an upload. Returns for how long before that
/// the store had acknowledged writes that the restored store lacks.
async fn loss_round(bench: &Bench, archive: &Archive, interval: u64, phase: f64) -> Result<f64> {
    let (mut members, endpoints) = writes::cluster(&bench.program).await?;
    let mut archiver = archive.start(&endpoints, &[&format!("--interval={interval}s")])?;
    archiver.wait_for_revision(1).await?;
    let (killed, written) = writes::during(&members.clients()?, bench.period(), async {
        archiver.wait_for_revision(2).await?;
        tokio::time::sleep(Duration::from_secs(interval).mul_f64(phase)).await;
        archiver.process.kill()?;
        for member in &mut members.all {
            member.kill()?;
        }
        Ok(wait::now())
    })
    .await?;
    drop(members);
    ensure!(
        written.count() + written.failed() < KEYS as usize,
        "the first upload took so long that keys were overwritten"
    );

    let (revision, present) = restored_revisions(bench, archive).await?;
    let mut first_lost = killed;
    for (request, &put) in written.requests.iter().zip(&written.responses) {
        ensure!(
            present.contains(&put) == (put <= revision),
            "the restore to revision {revision} is wrong about revision {put}"
        );
        if put > revision {
            first_lost = first_lost.min(request.end);
        }
    }
    Ok((killed - first_lost).as_secs_f64())
}

/// Restores the newest point and starts a member on it. Returns the point's revision, and the mod
/// revisions of the keys.
async fn restored_revisions(bench: &Bench, archive: &Archive) -> Result<(i64, BTreeSet<i64>)> {
    let mut member = StoreServer::prepare(&bench.program, &[])?;
    let restored = json(archive.restore_command(&member)).await?;
    member.restart().await?;
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        keys_only: true,
        ..RangeRequest::default()
    };
    let keys = member.client()?.kv.range(request).await?.into_inner().kvs;
    let revision = restored["revision"].as_i64().context("no revision")?;
    Ok((revision, keys.iter().map(|kv| kv.mod_revision).collect()))
}

pub(super) async fn standby(bench: &Bench) -> Result<Vec<Figure>> {
    let (members, endpoints) = writes::cluster(&bench.program).await?;
    let archive = bench.bucket.archive("standby")?;
    let clients = members.clients()?;
    let (took, _) = writes::during(&clients, bench.period(), async {
        let mut active = archive.start(&endpoints, &[])?;
        active.wait_for_proof().await?;
        let mut standby = archive.start(&endpoints, &[])?;
        standby
            .wait_until("a standby", |state| state["role"] == "Standby")
            .await?;
        // The standby waits longest if the other dies just after an upload.
        active
            .wait_for_revision(clients[0].current_revision().await?)
            .await?;
        active.process.kill()?;
        let killed = wait::now();
        standby
            .wait_for_revision(clients[0].current_revision().await? + 1)
            .await?;
        Ok(killed.elapsed().as_secs_f64())
    })
    .await?;
    let gaps = gap_seconds(&archive.list().await?)?;
    Ok(vec![
        Figure::new("seconds until the standby's first upload", took).at_most(30.0),
        Figure::new("seconds of gaps", gaps).at_most(0.0),
    ])
}

pub(super) async fn outage(bench: &Bench) -> Result<Vec<Figure>> {
    let mut bucket = BucketServer::s3(&bench.minio)?;
    let archive = bucket.archive("outage")?;
    let (members, endpoints) = writes::cluster(&bench.program).await?;
    let clients = members.clients()?;
    let mut archiver = archive.start(&endpoints, &[])?;
    archiver.wait_for_proof().await?;
    let ((healed, revision), written) = writes::during(&clients, bench.period(), async {
        archiver.wait_for_revision(2).await?;
        bucket.kill();
        compact_for(&clients[0], OUTAGE / bench.divide).await?;
        bucket.restart()?;
        let returned = wait::now();
        let revision = clients[0].current_revision().await?;
        archiver.wait_for_revision(revision).await?;
        Ok((returned.elapsed().as_secs_f64(), revision))
    })
    .await?;
    let peak = Cost::of(archiver.process.id())?.rss_peak as f64 / MIB;
    archiver.stop().await?;
    let (restored, _) = restored_revisions(bench, &archive).await?;
    ensure!(restored >= revision, "{restored} is below {revision}");
    let gaps = gap_seconds(&archive.list().await?)?;
    ensure!(written.count() > 0, "no put succeeded");
    let longest = written.max();
    Ok(vec![
        Figure::new("failed puts", written.failed() as f64).at_most(0.0),
        Figure::new("longest put, ms", milliseconds(longest)).at_most(1_000.0),
        Figure::new("seconds until the archive is current again", healed).at_most(30.0),
        Figure::new("seconds of listed gaps", gaps),
        Figure::new("the archiver's peak memory, MiB", peak).at_most(150.0),
    ])
}

/// Compacts as kube-apiserver does, to the revision of one period ago, until `time` has passed.
async fn compact_for(client: &Client, time: Duration) -> Result<()> {
    let started = wait::now();
    for period in 1..=OUTAGE_COMPACTIONS {
        let revision = client.current_revision().await?;
        tokio::time::sleep_until((started + time * period / OUTAGE_COMPACTIONS).into()).await;
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        client.kv.clone().compact(request).await?;
    }
    Ok(())
}

fn gap_seconds(summary: &Value) -> Result<f64> {
    let mut seconds = 0;
    for gap in summary["gaps"].as_array().context("no list of gaps")? {
        let time = |end: &str| gap[end].as_str().unwrap_or_default().parse::<Timestamp>();
        seconds += time("to")?.as_second() - time("from")?.as_second();
    }
    Ok(seconds as f64)
}
