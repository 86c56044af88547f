//! Checks that no revision is served twice, however often the operator's agent restores a store.
//!
//! A kube-apiserver that saw a revision twice would keep its cache, and serve wrong lists while it
//! reports that it is ready. The store and the API server run on loopback, and the agent gets the
//! flags of a restore pod.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{command, paths};
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::servers::store_server::{Program, StoreServer, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, Patch, PatchParams, ResourceExt as _, WatchEvent, WatchParams};
use serde_json::{Value, json};

/// The value of each ConfigMap, by name.
type Contents = BTreeMap<String, String>;

fn revision(store: &StoreServer) -> Result<i64> {
    let response: Value =
        serde_json::from_str(&etcdctl(store, &["get", "a", "-wjson"], "")?.ok()?)?;
    response["header"]["revision"]
        .as_i64()
        .context("no revision")
}

fn save(store: &StoreServer, name: &str) -> Result<PathBuf> {
    etcdctl(store, &["snapshot", "save", name], "")?.ok()?;
    Ok(store.folder().join(name))
}

/// Replaces the store by a new cluster at the same address, and checks its revision.
async fn restore(store: &mut StoreServer, snapshot: &Path, token: &str) -> Result<()> {
    let served = revision(store)?;
    store.kill()?;
    let (data_dir, config) = (store.folder().join(token), store.config());
    let mut agent = Command::new(paths::operator_binary());
    command::stdout(agent.args(["agent", "restore"]).args([
        format!("--ballast={}", store.program().path.display()),
        format!("--snapshot={}", snapshot.display()),
        format!("--data-dir={}", data_dir.display()),
        format!("--mark={token}"),
        "--".to_owned(),
        format!("--name={}", config.name),
        "--bump-revision=1000000000".to_owned(),
        "--mark-compacted".to_owned(),
        format!("--initial-advertise-peer-urls={}", config.peer_url()),
        format!("--initial-cluster={}", config.initial()),
        format!("--initial-cluster-token={token}"),
    ]))?;
    store.set_data_dir(data_dir);
    store.restart().await?;
    let start = revision(store)?;
    ensure!(
        start > served,
        "restore {token} starts at {start}, but {served} was served"
    );
    Ok(())
}

async fn write(maps: &Api<ConfigMap>, name: &str, value: &str) -> Result<()> {
    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "value": value },
    });
    let (params, patch) = (PatchParams::apply("test"), Patch::Apply(map));
    let apply = || async { Ok(Some(maps.patch(name, &params, &patch).await?)) };
    wait_for("a write", TIMEOUT, apply).await.map(drop)
}

/// The first list that succeeds, and its resource version.
async fn list(maps: &Api<ConfigMap>, params: &ListParams) -> Result<(Contents, String)> {
    let list = wait_for("a list", TIMEOUT, || async {
        Ok(Some(maps.list(params).await?))
    })
    .await?;
    let value = |map: &ConfigMap| {
        map.data
            .iter()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    };
    let contents = list
        .iter()
        .map(|map| (map.name_any(), value(map)))
        .collect();
    Ok((contents, list.metadata.resource_version.unwrap_or_default()))
}

/// A consistent list must be right at once, and the cache soon. Returns the resource version.
async fn ensure_lists(maps: &Api<ConfigMap>, wanted: &Contents) -> Result<String> {
    let (listed, version) = list(maps, &ListParams::default()).await?;
    ensure!(
        listed == *wanted,
        "a consistent list has {listed:?}, not {wanted:?}"
    );
    wait_for("the cache is right", TIMEOUT, || async {
        let (cached, _) = list(maps, &ListParams::default().match_any()).await?;
        ensure!(cached == *wanted, "it has {cached:?}");
        Ok(Some(()))
    })
    .await?;
    Ok(version)
}

/// An informer that resumes from `version` must be told to list again.
async fn ensure_expired(maps: &Api<ConfigMap>, version: &str) -> Result<()> {
    let first = wait_for("a watch's first event", TIMEOUT, || async {
        let events = maps
            .watch(&WatchParams::default().timeout(5), version)
            .await?;
        Ok(events.boxed().try_next().await?)
    })
    .await?;
    ensure!(
        matches!(&first, WatchEvent::Error(error) if error.code == 410),
        "a watch from {version} got {first:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_running_api_server_lists_what_each_of_three_restores_of_one_file_holds() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pki = loopback::create_pki(folder.path())?;
    let mut store = StoreServer::start(&Program::under_test()?, &[]).await?;
    let servers = format!("--etcd-servers=http://{}", store.endpoint());
    let api = ApiServer::start(&pki, &[servers]).await?;
    let maps = Api::<ConfigMap>::namespaced(api.client.clone(), "default");
    write(&maps, "kept", "saved").await?;
    let saved = Contents::from([("kept".to_owned(), "saved".to_owned())]);
    let snapshot = save(&store, "saved.db")?;

    for round in ["first", "second", "third"] {
        let mut contents = saved.clone();
        for name in ["kept".to_owned(), format!("lost-in-the-{round}")] {
            write(&maps, &name, round).await?;
            contents.insert(name, round.to_owned());
        }
        let version = ensure_lists(&maps, &contents).await.context(round)?;
        restore(&mut store, &snapshot, round).await?;
        ensure_lists(&maps, &saved).await.context(round)?;
        ensure_expired(&maps, &version).await.context(round)?;
    }
    api.wait_ready().await
}

#[tokio::test]
async fn the_backup_of_a_restored_store_is_no_obstacle_to_later_restores() -> Result<()> {
    let mut store = StoreServer::start(&Program::under_test()?, &[]).await?;
    etcdctl(&store, &["put", "a", "1"], "")?.ok()?;
    let original = save(&store, "original.db")?;
    restore(&mut store, &original, "original").await?;
    let untouched = save(&store, "untouched.db")?;
    // A compaction can leave no record of the latest revisions.
    for line in [&["put", "b", "1"][..], &["del", "b"]] {
        etcdctl(&store, line, "")?.ok()?;
    }
    etcdctl(
        &store,
        &["compact", "--physical", &revision(&store)?.to_string()],
        "",
    )?
    .ok()?;
    let compacted = save(&store, "compacted.db")?;
    let files = [&untouched, &untouched, &compacted, &compacted, &original];
    for (round, file) in files.into_iter().enumerate() {
        restore(&mut store, file, &format!("round-{round}")).await?;
        ensure!(etcdctl(&store, &["get", "a"], "")?.ok()? == "a\n1\n");
        etcdctl(&store, &["put", "a", "2"], "")?.ok()?;
    }
    Ok(())
}
