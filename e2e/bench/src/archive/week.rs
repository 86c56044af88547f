//! The row `week`: how long the commands take on a week's archive in a distant bucket.
//!
//! A real member takes the writes and gives the bases. Each of its revisions becomes one segment,
//! dated five seconds after the one before.

use std::io::Write as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{BaseRequest, Chunk, Mark};
use ballast_api::etcdserverpb as pb;
use ballast_api::{ClusterId, MemberId};
use ballast_archive::clock;
use ballast_archive::documents::{self, BaseDocument, Lineage, TimelineDocument};
use ballast_archive::keys::Keys;
use ballast_archive::layout::{Name, Object, Position, Writer};
use ballast_archive::pack::Packer;
use ballast_archive::segment::{SegmentWriter, Tip, revision_of};
use ballast_archive::timeline::DEFAULT_INTERVAL;
use ballast_e2e::host::paths;
use ballast_e2e::kubernetes::control_plane::StoreKind;
use ballast_e2e::load::closed_loop;
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, StoreServer};
use ballast_e2e::wait;
use bytes::Bytes;
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::costs::timed;
use super::far_bucket::FarBucket;
use super::{Bench, Figure, writes};
use crate::apiserver;
use crate::cost::{Cost, MIB};

const SEGMENTS: u64 = 121_000;
const SEGMENTS_PER_BASE: u64 = 4320;
/// The newest base is almost six hours old, which is the worst case.
const SEGMENTS_AFTER_LAST_BASE: u64 = 4300;
const PUTS_PER_SEGMENT: u64 = 2;
const DELAY: Duration = Duration::from_millis(30);
const OBJECTS_PER_NAMESPACE: u64 = 50;
/// Each with the segments that follow its deletion, and the bound in seconds.
const DELETED: [(&str, u64, f64); 2] = [("ten-minutes", 120, 20.0), ("five-days", 86_400, 120.0)];

pub(super) async fn week(bench: &Bench) -> Result<Vec<Figure>> {
    let member = StoreServer::start(&bench.program, &[]).await?;
    let bucket = FarBucket::default();
    let archive = bucket.clone().serve(DELAY).await?;
    let keys = Keys::parse(&std::fs::read(archive.identity())?, &[])?;
    Box::pin(fill(bench, &member.client()?, &bucket, &keys)).await?;
    let (_guard, cluster) = apiserver::start("bench-week", StoreKind::Etcd).await?;

    let mut figures = Vec::new();
    let mut add = |what: &str, (seconds, peak): (f64, f64), bound: f64| {
        say(&format!("{seconds:.1} seconds {what}"));
        figures.push(Figure::new(format!("seconds {what}"), seconds).at_most(bound));
        figures.push(Figure::new("its peak memory, MiB", peak).at_most(200.0));
    };
    let listed = timed(archive.command(&["archive", "list"])).await?;
    add(
        &format!("to list {} segments", bench.scaled(SEGMENTS)),
        listed,
        20.0,
    );
    for (name, _, bound) in DELETED {
        let mut plan = Command::new(paths::plugin_binary());
        let with_variables = archive.command(&[]);
        plan.envs(
            with_variables
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        plan.args([
            "undelete",
            &format!("namespace/{name}"),
            "--dry-run",
            "--other-cluster",
        ]);
        plan.args(["--archive", &archive.url, "--endpoints", &member.endpoint()]);
        plan.arg("--ballast").arg(paths::server_binary());
        plan.arg("--into").arg(cluster.kubeconfig(0));
        let what = format!(
            "to plan the undelete of a namespace that went {} ago",
            name.replace('-', " ")
        );
        add(&what, timed(plan).await?, bound);
    }
    let started = wait::now();
    let mut archiver = archive.start(&member.endpoint(), &["--no-proofs", "--keep=30d"])?;
    let has_surveyed =
        |it: &serde_json::Value| it["healthy"] == true && it["restorableFrom"].is_string();
    archiver.wait_until("a survey", has_surveyed).await?;
    let peak = Cost::of(archiver.process.id())?.rss_peak as f64 / MIB;
    add(
        "until an archiver is healthy and has surveyed them",
        (started.elapsed().as_secs_f64(), peak),
        20.0,
    );
    Ok(figures)
}

async fn write(mut client: Client, requests: Vec<Request>) -> Result<()> {
    let success = requests
        .into_iter()
        .map(Some)
        .map(|request| pb::RequestOp { request });
    let txn = pb::TxnRequest {
        success: success.collect(),
        ..Default::default()
    };
    Ok(client.kv.txn(txn).await.map(drop)?)
}

fn put((key, value): (Bytes, Bytes)) -> Request {
    Request::RequestPut(pb::PutRequest {
        key,
        value,
        ..Default::default()
    })
}

/// A namespace and what it holds, as kube-apiserver stores them in JSON.
fn namespace(name: &str) -> impl Iterator<Item = (Bytes, Bytes)> {
    (0..=OBJECTS_PER_NAMESPACE).map(move |number| {
        let (key, kind, mut metadata) = match number {
            0 => (
                format!("namespaces/{name}"),
                "Namespace",
                json!({ "name": name }),
            ),
            n => (
                format!("configmaps/{name}/c{n}"),
                "ConfigMap",
                json!({ "name": format!("c{n}"), "namespace": name }),
            ),
        };
        metadata["uid"] = json!(key);
        let object = json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata });
        (format!("/registry/{key}").into(), object.to_string().into())
    })
}

async fn fill(bench: &Bench, client: &Client, bucket: &FarBucket, keys: &Keys) -> Result<()> {
    let count = bench.scaled(writes::KEYS);
    writes::fill(client, count).await?;
    for (name, ..) in DELETED {
        write(client.clone(), namespace(name).map(put).collect()).await?;
    }
    let mut left = bench.scaled(SEGMENTS);
    let mut log = Log::begin(client, bucket, keys, left).await?;
    // Each with the segments that follow it, and a namespace to delete or else a base.
    let bases = (bench.scaled(SEGMENTS_AFTER_LAST_BASE)..left)
        .step_by(bench.scaled(SEGMENTS_PER_BASE) as usize);
    let mut stops: Vec<_> = bases.map(|after| (after, None)).collect();
    stops.extend(DELETED.map(|(name, after, _)| (bench.scaled(after), Some(name))));
    stops.sort_unstable_by_key(|stop| std::cmp::Reverse(stop.0));
    for (after, name) in stops.into_iter().chain([(0, None)]) {
        closed_loop(&vec![client.clone(); 16], left - after, move |client, n| {
            let first = (left - n) * PUTS_PER_SEGMENT;
            write(
                client,
                (first..first + PUTS_PER_SEGMENT)
                    .map(|n| writes::pair(n % count))
                    .map(put)
                    .collect(),
            )
        })
        .await?;
        left = after;
        if let Some(name) = name {
            let delete = |(key, _)| {
                Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    ..Default::default()
                })
            };
            write(client.clone(), namespace(name).map(delete).collect()).await?;
        }
        log.add_segments().await?;
        if name.is_none() && after > 0 {
            log.add_base().await?;
        }
    }
    Ok(())
}

/// Writes a timeline as an archiver would have.
struct Log<'a> {
    client: Client,
    bucket: &'a FarBucket,
    keys: &'a Keys,
    name: Name,
    tip: Tip,
}

impl<'a> Log<'a> {
    async fn begin(
        client: &Client,
        bucket: &'a FarBucket,
        keys: &'a Keys,
        segments: u64,
    ) -> Result<Self> {
        let time = clock::minus(clock::now(), DEFAULT_INTERVAL * segments as u32);
        let (revision, writer) = (client.current_revision().await?, Writer::new(time));
        let mut log = Self {
            client: client.clone(),
            bucket,
            keys,
            name: Name { time, writer },
            tip: Tip::new(Position { revision, index: 0 }, time, Bytes::new()),
        };
        let about = TimelineDocument {
            name: log.name,
            lineage: log.add_base().await?,
            release: String::new(),
            reason: "the archive began".to_owned(),
            previous: None,
            replaces: Vec::new(),
        };
        bucket.put(&Object::Timeline.key(log.name), documents::encode(&about));
        Ok(log)
    }

    async fn add_segments(&mut self) -> Result<()> {
        let until = self.client.current_revision().await?;
        let request_union = Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: self.tip.position.revision + 1,
            ..Default::default()
        }));
        let requests = futures::stream::iter([pb::WatchRequest { request_union }]);
        let mut responses = self.client.watch.watch(requests).await?.into_inner();
        while self.tip.position.revision < until {
            let events = responses
                .message()
                .await?
                .context("the watch has ended")?
                .events;
            for events in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                let mark = Mark {
                    time_ms: clock::plus(self.tip.time, DEFAULT_INTERVAL).as_millisecond(),
                    revision: revision_of(&events[0]),
                    ..Mark::default()
                };
                let chunk = Chunk {
                    events: events.to_vec(),
                    mark: Some(mark),
                    partial: false,
                };
                let mut segment =
                    SegmentWriter::new(self.name, self.name.writer, &self.tip, self.keys)?;
                self.tip
                    .advance(&chunk, |_| ())
                    .map_err(anyhow::Error::msg)?;
                segment.add(&chunk)?;
                let (name, bytes) = segment.finish(&self.tip)?;
                self.bucket.put(&name.key(self.name), bytes);
            }
        }
        Ok(())
    }

    /// Compacts first, as kube-apiserver does.
    async fn add_base(&mut self) -> Result<Lineage> {
        let (revision, physical) = (self.tip.position.revision - 1, true);
        self.client
            .kv
            .compact(pb::CompactionRequest { revision, physical })
            .await?;
        let mut service = ArchiveClient::new(self.client.channel.clone());
        let mut parts = service.base(BaseRequest {}).await?.into_inner();
        let start = parts
            .message()
            .await?
            .and_then(|it| it.start)
            .context("no start")?;
        let mut packer = Packer::new(Vec::new(), self.keys)?;
        while let Some(part) = parts.message().await? {
            packer.write_all(&part.blob)?;
        }
        let (packed, time) = (packer.finish()?, self.tip.time);
        let base = BaseDocument {
            timeline: self.name,
            name: Name { time, ..self.name },
            lineage: Lineage::first(&ClusterId(start.cluster_id).to_string()),
            member_id: MemberId(start.member_id).to_string(),
            release: String::new(),
            position: self.tip.position,
            term: start.term,
            compact_revision: start.compact_revision,
            snapshot_bytes: start.bytes,
            object_bytes: packed.len() as u64,
            object_sha256: hex::encode(Sha256::digest(&packed)),
            keys: self.keys.fingerprints(),
            witness: None,
            note: None,
        };
        self.bucket.put(&base.data().key(self.name), packed.into());
        self.bucket.put(
            &Object::Base(base.name).key(self.name),
            documents::encode(&base),
        );
        Ok(base.lineage)
    }
}
