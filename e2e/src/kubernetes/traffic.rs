//! Writes through an API server at a steady rate, under one watch, while its store is replaced.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, PostParams, ResourceExt, WatchEvent, WatchParams};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::wait::{TIMEOUT, now, wait_for};

const WRITES_IN_FLIGHT_MAX: usize = 50;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const PREFIX: &str = "traffic-";

/// Stops when it is dropped.
pub struct Traffic {
    maps: Api<ConfigMap>,
    seen: Arc<Mutex<Seen>>,
    writer: JoinSet<()>,
    _watcher: JoinSet<()>,
}

#[derive(Default)]
struct Seen {
    acknowledged: Vec<(Instant, String)>,
    /// How many of them [`Traffic::pause`] has looked at.
    measured: usize,
    /// How often the watch has shown each name.
    watched: BTreeMap<String, u32>,
    watches: u32,
    watch_error: Option<String>,
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().expect("no holder panics")
}

impl Traffic {
    /// Returns once writes are acknowledged.
    pub async fn start(client: kube::Client, per_second: u32) -> Result<Self> {
        let maps = Api::<ConfigMap>::namespaced(client, "default");
        let listed = maps.list_metadata(&ListParams::default().limit(1)).await?;
        let version = listed.metadata.resource_version.context("no version")?;
        let (seen, mut writer, mut watcher) = (Arc::default(), JoinSet::new(), JoinSet::new());
        watcher.spawn(watch(maps.clone(), version, Arc::clone(&seen)));
        writer.spawn(write(maps.clone(), per_second, Arc::clone(&seen)));
        let traffic = Self {
            maps,
            seen,
            writer,
            _watcher: watcher,
        };
        traffic.pause().await?;
        Ok(traffic)
    }

    /// Waits for further writes, and returns the longest time without one since the last call.
    pub async fn pause(&self) -> Result<Duration> {
        let before = lock(&self.seen).acknowledged.len();
        let goes_on =
            || async { Ok((lock(&self.seen).acknowledged.len() > before + 10).then_some(())) };
        wait_for("writes are acknowledged", TIMEOUT, goes_on).await?;
        let mut seen = lock(&self.seen);
        let new = seen.acknowledged[seen.measured..].windows(2);
        let longest = new.map(|pair| pair[1].0 - pair[0].0).max();
        seen.measured = seen.acknowledged.len() - 1;
        Ok(longest.unwrap_or_default())
    }

    /// Checks that every acknowledged write is listed, and that the watch has shown it once.
    pub async fn verify(mut self) -> Result<String> {
        self.writer.shutdown().await;
        let written: Vec<_> = lock(&self.seen)
            .acknowledged
            .iter()
            .map(|it| it.1.clone())
            .collect();
        let has_all = || async {
            let seen = lock(&self.seen);
            let is_complete = written.iter().all(|name| seen.watched.contains_key(name));
            Ok((is_complete || seen.watch_error.is_some()).then_some(()))
        };
        wait_for("the watch shows every write", TIMEOUT, has_all).await?;
        let listed = self.maps.list_metadata(&ListParams::default()).await?;
        let listed: std::collections::BTreeSet<_> =
            listed.iter().map(ResourceExt::name_any).collect();
        let lost = written
            .iter()
            .filter(|name| !listed.contains(*name))
            .count();
        ensure!(lost == 0, "{lost} acknowledged writes are lost");
        let seen = lock(&self.seen);
        ensure!(
            seen.watch_error.is_none(),
            "the watch failed: {:?}",
            seen.watch_error
        );
        let repeated = seen.watched.values().filter(|count| **count > 1).count();
        ensure!(repeated == 0, "the watch has shown {repeated} writes twice");
        Ok(format!(
            "all {} writes are listed, and were watched once; the watch was opened {} times",
            written.len(),
            seen.watches
        ))
    }
}

async fn write(maps: Api<ConfigMap>, per_second: u32, seen: Arc<Mutex<Seen>>) {
    let mut ticks = interval(Duration::from_secs(1) / per_second);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (places, mut writes) = (
        Arc::new(Semaphore::new(WRITES_IN_FLIGHT_MAX)),
        JoinSet::new(),
    );
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        ticks.tick().await;
        while writes.try_join_next().is_some() {}
        let (maps, seen) = (maps.clone(), Arc::clone(&seen));
        writes.spawn(async move {
            let (mut map, params) = (ConfigMap::default(), PostParams::default());
            map.metadata.generate_name = Some(PREFIX.to_owned());
            if let Ok(Ok(map)) = timeout(WRITE_TIMEOUT, maps.create(&params, &map)).await {
                lock(&seen).acknowledged.push((now(), map.name_any()));
            }
            drop(place);
        });
    }
}

/// Goes on from the last event whenever the API server ends the watch, and never lists again.
async fn watch(maps: Api<ConfigMap>, mut version: String, seen: Arc<Mutex<Seen>>) {
    loop {
        let Ok(events) = maps.watch(&WatchParams::default(), &version).await else {
            sleep(Duration::from_millis(200)).await;
            continue;
        };
        lock(&seen).watches += 1;
        let mut events = std::pin::pin!(events);
        while let Some(Ok(event)) = events.next().await {
            match event {
                WatchEvent::Added(map) => {
                    version = map.resource_version().unwrap_or_default();
                    *lock(&seen).watched.entry(map.name_any()).or_default() += 1;
                }
                WatchEvent::Error(error) if error.code == 410 => {
                    lock(&seen).watch_error = Some(error.to_string());
                    return;
                }
                _ => {}
            }
        }
    }
}
