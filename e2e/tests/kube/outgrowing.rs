//! Moves a real kube-apiserver's pods into a second store by the commands of
//! docs/operate/outgrowing.md, under a watcher that keeps its revision as an informer does.
//!
//! A second test shows the fault that the page warns of: with an empty second store, the same
//! watcher misses changes and gets no error.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::{paths, shell};
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::markdown;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::process::ServerProcess;
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    Api, DeleteParams, ListParams, Patch, PatchParams, ResourceExt as _, WatchEvent, WatchParams,
};
use serde_json::json;
use tempfile::TempDir;

const PAGE: &str = "docs/operate/outgrowing.md";
/// The status with which an API server tells a watcher to list again.
const GONE: u16 = 410;
/// How long the API server keeps each watch open.
const WATCH_SECONDS: u32 = 2;
const RESTORED_REVISION_DIGITS: usize = 14;

/// The revision of each pod, by its name.
type Versions = BTreeMap<String, String>;

/// Lists once, and then only watches, until the API server says that its revision is too old.
#[derive(Default)]
struct Watcher {
    pods: Versions,
    revision: String,
    lists: usize,
    /// Each event since the last list, such as `added web`.
    events: Vec<String>,
}

impl Watcher {
    async fn list(&mut self, api: &Api<Pod>) -> Result<()> {
        let list = api.list(&ListParams::default()).await?;
        self.pods = list.iter().map(version).collect();
        self.revision = list.metadata.resource_version.context("no revision")?;
        self.lists += 1;
        self.events.clear();
        Ok(())
    }

    /// Follows one watch to its end.
    async fn watch(&mut self, api: &Api<Pod>) -> Result<()> {
        let parameters = WatchParams::default()
            .timeout(WATCH_SECONDS)
            .disable_bookmarks();
        let mut stream = Box::pin(api.watch(&parameters, &self.revision).await?);
        while let Some(event) = stream.try_next().await? {
            let (action, pod) = match event {
                WatchEvent::Added(pod) => ("added", pod),
                WatchEvent::Modified(pod) => ("modified", pod),
                WatchEvent::Deleted(pod) => ("deleted", pod),
                WatchEvent::Error(status) if status.code == GONE => return self.list(api).await,
                other => bail!("unexpected {other:?}"),
            };
            let (name, revision) = version(&pod);
            self.events.push(format!("{action} {name}"));
            self.revision.clone_from(&revision);
            if action == "deleted" {
                self.pods.remove(&name);
            } else {
                self.pods.insert(name, revision);
            }
        }
        Ok(())
    }

    /// Watches until the watcher has the pods that the API server lists.
    async fn catch_up(&mut self, api: &Api<Pod>) -> Result<()> {
        let wanted = versions(api).await?;
        for _ in 0..TIMEOUT.as_secs() / u64::from(WATCH_SECONDS) {
            self.watch(api).await?;
            if self.pods == wanted {
                return Ok(());
            }
        }
        bail!("the watcher has {:?}, and not {wanted:?}", self.pods)
    }
}

fn version(pod: &Pod) -> (String, String) {
    (pod.name_any(), pod.resource_version().unwrap_or_default())
}

async fn versions(api: &Api<Pod>) -> Result<Versions> {
    let list = api.list(&ListParams::default()).await?;
    Ok(list.iter().map(version).collect())
}

/// Creates a pod, or changes its label.
async fn apply(api: &Api<Pod>, name: &str, label: &str) -> Result<()> {
    let pod = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"label": label}},
        "spec": {"containers": [{"name": "main", "image": "none"}]},
    }));
    api.patch(name, &PatchParams::apply("test"), &pod).await?;
    Ok(())
}

/// A main store with two pods, and the addresses for a second store.
struct Site {
    main: StoreServer,
    second: MemberConfig,
    /// The page, with the addresses and the folder of this test.
    page: String,
    pki: Pki,
    folder: TempDir,
}

impl Site {
    /// Returns after step 2 of the page, with a watcher that knew the stopped API server.
    async fn with_saved_pods() -> Result<(Self, Watcher)> {
        let page = fs::read_to_string(paths::repository().join(PAGE))?;
        let quotas = markdown::commands(&page, "--prefix-quota")?.replace('\'', "");
        let quotas: Vec<&str> = quotas.split_whitespace().skip(1).collect();
        let main = StoreServer::start(&Program::under_test()?, &quotas).await?;

        let (folder, second) = (tempfile::tempdir()?, MemberConfig::on_loopback("p1"));
        let site = Self {
            page: page
                .replace("10.0.0.1:2379", &main.endpoint())
                .replace("10.0.1.1:2379", &second.client)
                .replace("10.0.1.1:2380", &second.peer)
                .replace("/var/lib/", ""),
            main,
            second,
            pki: loopback::create_pki(folder.path())?,
            folder,
        };

        let (server, api) = site.start_api_server(&[]).await?;
        for name in ["kept", "dropped"] {
            let create = || async { apply(&api, name, "old").await.map(Some) };
            wait_for("the namespace accepts a pod", TIMEOUT, create).await?;
        }
        let mut watcher = Watcher::default();
        watcher.list(&api).await?;
        drop(server);
        site.run("snapshot save")?;
        Ok((site, watcher))
    }

    /// Runs the page's block of commands that contains `part`.
    fn run(&self, part: &str) -> Result<String> {
        let script = markdown::commands(&self.page, part)?;
        stdout(&mut shell::command(self.folder.path(), script)?)
    }

    async fn start_api_server(&self, more_flags: &[&str]) -> Result<(ApiServer, Api<Pod>)> {
        let mut flags = vec![
            format!("--etcd-servers=http://{}", self.main.endpoint()),
            // No controller manager creates the namespace's ServiceAccount.
            "--disable-admission-plugins=ServiceAccount".to_owned(),
        ];
        flags.extend(more_flags.iter().map(|&flag| flag.to_owned()));
        let server = ApiServer::start(&self.pki, &flags).await?;
        let api = Api::namespaced(server.client.clone(), "default");
        Ok((server, api))
    }

    /// Step 5 of the page.
    async fn start_api_server_with_override(&self) -> Result<(ApiServer, Api<Pod>)> {
        let mut words = self.page.split_whitespace();
        let flag = words.find(|word| word.starts_with("--etcd-servers-overrides=/pods#"));
        self.start_api_server(&[flag.context("the page has no flag for pods")?])
            .await
    }

    /// Step 6 of the page: whether the API server reads pods from the restored store.
    fn passes_the_check(&self, server: &ApiServer) -> Result<bool> {
        let check = markdown::commands(&self.page, "kubectl get --raw")?;
        let mut shell = shell::command(self.folder.path(), check)?;
        let printed = stdout(shell.env("KUBECONFIG", self.kubeconfig(server)?))?;
        let digits = printed.matches(char::is_numeric).count();
        ensure!(digits > 0, "the check printed no revision: {printed}");
        Ok(digits >= RESTORED_REVISION_DIGITS)
    }

    fn kubeconfig(&self, server: &ApiServer) -> Result<PathBuf> {
        let path = self.folder.path().join("kubeconfig");
        fs::write(&path, self.pki.kubeconfig("admin", &server.url)?)?;
        Ok(path)
    }

    fn pods_in_main_store(&self) -> Result<String> {
        let get = ["get", "--prefix", "--keys-only", "/registry/pods/"];
        etcdctl(&self.main, &get, "")?.ok()
    }
}

#[tokio::test]
async fn pods_move_to_a_second_store_and_a_watcher_misses_no_later_change() -> Result<()> {
    let (site, mut watcher) = Site::with_saved_pods().await?;
    site.run("ballast restore")?;
    let start = markdown::commands(&site.page, "--listen-peer-urls")?;
    let start = format!("exec {}", start.trim());
    let _second = ServerProcess::spawn(&mut shell::command(site.folder.path(), &start)?)?;

    let mistyped = format!(
        "--etcd-servers-overrides=v1/pods#http://{}",
        site.second.client
    );
    let (server, _) = site.start_api_server(&[&mistyped]).await?;
    assert!(!site.passes_the_check(&server)?);
    drop(server);

    let (server, api) = site.start_api_server_with_override().await?;
    assert!(site.passes_the_check(&server)?);
    assert_eq!(versions(&api).await?, watcher.pods);
    site.run("etcdctl del")?;

    // This change happens before the watcher has reconnected.
    apply(&api, "early", "new").await?;
    watcher.catch_up(&api).await?;
    assert_eq!(watcher.lists, 2);

    apply(&api, "late", "new").await?;
    apply(&api, "kept", "new").await?;
    api.delete("dropped", &DeleteParams::default()).await?;
    watcher.catch_up(&api).await?;
    // An API server marks a pod for deletion before it deletes the pod.
    watcher.events.retain(|event| event != "modified dropped");
    assert_eq!(
        watcher.events,
        ["added late", "modified kept", "deleted dropped"]
    );
    assert_eq!(site.pods_in_main_store()?, "");
    Ok(())
}

#[tokio::test]
async fn with_an_empty_second_store_a_watcher_misses_changes_and_gets_no_error() -> Result<()> {
    let (site, mut watcher) = Site::with_saved_pods().await?;
    let mut second = StoreServer::prepare_at(&Program::under_test()?, &[], site.second.clone())?;
    second.restart().await?;
    let copy = format!(
        "ballast snapshot restore-prefix pods.db --prefix=/registry/pods/ --keep-revision \
         --endpoints={}",
        second.endpoint()
    );
    stdout(&mut shell::command(site.folder.path(), &copy)?)?;
    let (_server, api) = site.start_api_server_with_override().await?;

    apply(&api, "missed", "new").await?;
    watcher.watch(&api).await?;
    assert!(versions(&api).await?.contains_key("missed"));
    assert!(!watcher.pods.contains_key("missed"));
    Ok(())
}
