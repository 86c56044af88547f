//! Steps with the sample of a store for Events under a real kube-apiserver, and who compacts it.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::host::pki::Pki;
use ballast_e2e::kubernetes::{addons, forward, operator};
use serde_json::json;

use super::data::{exhaust_quota, fill, range};
use super::space::condition;
use super::store::Store;
use super::world::{is, text, until};

const STORES: &str = include_str!("../../../../docs/kubernetes/samples/events.yaml");
const API_SERVER: &str = include_str!("../../../../docs/kubernetes/samples/apiserver.yaml");
const TENANT: &str = "tenant-apiserver";

fn events<'a>(store: &Store<'a>) -> Store<'a> {
    Store::new(store.world, store.namespace, "events")
}

fn kubeconfig(store: &Store<'_>) -> PathBuf {
    store.world.cluster.state().join("events.kubeconfig")
}

/// Provides the image and the Secret that the sample API server needs. Returns its certificates.
pub(super) fn prepare_api_server(store: &Store<'_>, secret: &str) -> Result<Pki> {
    let cluster = &store.world.cluster;
    operator::import_tool(cluster, "kube-apiserver")?;
    let pki = Pki::open(&cluster.state().join("pki"));
    let files = [
        "ca.crt",
        "apiserver.crt",
        "apiserver.key",
        "sa.pub",
        "sa.key",
    ];
    let files = files.map(|file| pki.file(file).display().to_string());
    let files = files.join(",");
    store.kubectl(&format!(
        "create secret generic {secret} --from-file={files}"
    ))?;
    Ok(pki)
}

/// The samples, with the flag that one names for the other, and a compaction every five seconds.
pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    let cluster = &store.world.cluster;
    if cluster.process("cert-manager").is_err() {
        super::cert_manager::start(store)?;
    }
    store.apply(&STORES.replace("quota: 512Mi", "quota: 64Mi"))?;
    let pki = prepare_api_server(store, "tenant-pki")?;
    store.settle()?;
    events(store).settle()?;

    let flag = STORES.split_whitespace().find(|it| it.starts_with("--"));
    let flag = flag.context("the sample names no flag")?;
    let flag = flag.replace(".default.", &format!(".{}.", store.namespace));
    let mut tenant: serde_json::Value =
        yaml_serde::from_str(API_SERVER.split("---").next().context("it is empty")?)?;
    let container = &mut tenant["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!("ballast.dev/e2e/kube-apiserver:1");
    let arguments = container["args"].as_array_mut().context("no arguments")?;
    arguments.extend([json!(flag), json!("--etcd-compaction-interval=5s")]);
    store.apply(&tenant.to_string())?;
    store.kubectl(&format!("rollout status deployment/{TENANT} --timeout=4m"))?;

    let pods = store.get(&format!("pods?labelSelector=app={TENANT}"))?;
    let to = SocketAddr::new(text(&pods["items"][0]["status"]["podIP"]).parse()?, 6443);
    let (_, address) = forward::start(cluster.state(), "forward-events", cluster.namespace(), to)?;
    let config = pki.kubeconfig("admin", &format!("https://{address}"))?;
    Ok(fs::write(kubeconfig(store), config)?)
}

/// Events are in their own store, whose NOSPACE refuses nothing else.
pub(crate) fn apart(store: &Store<'_>) -> Result<()> {
    let create = |kind: &str, name: &str| {
        let mut object = json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": name } });
        if kind == "Event" {
            object["involvedObject"] = json!({ "namespace": "default" });
        }
        addons::apply(&kubeconfig(store), &object.to_string())
    };
    let events = &events(store);
    until("the tenant takes an Event", || create("Event", "before"))?;
    let count = |of: &Store<'_>| range(of, of.connect()?, "/registry/events", 0).map(|it| it.count);
    ensure!(count(store)? == 0 && count(events)? > 0);

    exhaust_quota(events, |round| format!("/registry/events-filler/{round}"))?;
    events.wait_status("NOSPACE", |status| is(status, "NoSpace"))?;
    let refusal = create("Event", "after").err().context("it was accepted")?;
    ensure!(format!("{refusal:#}").contains("space exceeded"), refusal);
    create("ConfigMap", "after")?;
    ensure!(!is(&store.status()?, "NoSpace"));
    Ok(())
}

/// Each of the five owners, with an operator that is patient for 20 seconds.
pub(crate) fn owners(store: &Store<'_>) -> Result<()> {
    let set_patience = |seconds: u32| {
        let operator = format!("deployment/ballast-operator -n {}", operator::NAMESPACE);
        let line = format!("set env {operator} COMPACTION_PATIENCE_SECONDS={seconds}");
        store.world.kubectl(&line, "")?;
        (store.world).kubectl(&format!("rollout status {operator} --timeout=4m"), "")
    };
    set_patience(20)?;
    let result = each_owner(store);
    set_patience(1200).and(result)
}

fn each_owner(store: &Store<'_>) -> Result<()> {
    let channel = store.connect()?;
    let wait = |owner: &str, value: &str| {
        until(&format!("{owner} compacts"), || {
            fill(store, &channel, "growing", 1)?;
            let status = store.status()?;
            let compacting = condition(&status, "Compacting");
            let is_named = status["compaction"]["owner"] == owner && compacting["status"] == value;
            ensure!(is_named, "{compacting}");
            store.say(&format!("{owner}: {}", status["message"]));
            Ok(())
        })
    };
    wait("ApiServer", "True")?;
    store.change("update: {soakSeconds: 0}, compaction: {mode: Periodic, retention: 1h}")?;
    wait("Both", "False")?;
    store.kubectl(&format!("delete deployment/{TENANT}"))?;
    wait("Store", "True")?;
    store.change("compaction: null")?;
    wait("Nobody", "False")?;
    until("a client compacts", || {
        let header = range(store, channel.clone(), "absent", 0)?.header;
        let request = pb::CompactionRequest {
            revision: header.context("no header")?.revision,
            physical: false,
        };
        fill(store, &channel, "growing", 1)?;
        store.call(KvClient::new(channel.clone()).compact(request))?;
        let status = store.status()?;
        ensure!(status["compaction"]["owner"] == "Client" && is(&status, "Compacting"));
        Ok(())
    })
}
