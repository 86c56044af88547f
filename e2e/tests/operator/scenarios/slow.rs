//! Steps in which a store's surroundings are slow or lost: its links, the API server, the DNS.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::faults::delay::Delay;
use ballast_e2e::kubernetes::{cluster, operator};
use ballast_e2e::wait::now;
use serde_json::{Value, json};

use super::archive;
use super::data::range;
use super::members::{RESERVED, lead_from_own_node};
use super::store::Store;
use super::world::{is, list, text, until};

/// The promise of service after a leader's death.
const FAILOVER_MAX: Duration = Duration::from_secs(20);
const DELAY: Duration = Duration::from_millis(250);
/// Longer than the liveness probe takes to give up.
const SLOW_TIME: Duration = Duration::from_secs(75);

/// The node goes silent, and Kubernetes still routes queries to the name server on it.
pub(crate) fn lose_leader_and_dns(store: &Store<'_>) -> Result<()> {
    let scenario = store.namespace;
    let placement = json!({
        "nodeSelector": { RESERVED: scenario },
        "tolerations": [{ "key": RESERVED, "value": scenario }],
    });
    let outcome = place_dns(store, &placement).and_then(|()| serve_without_them(store));
    let anywhere = json!({ "nodeSelector": null, "tolerations": null });
    outcome.and(place_dns(store, &anywhere))
}

/// Moves the cluster's only name server, and waits until no other one answers.
fn place_dns(store: &Store<'_>, placement: &Value) -> Result<()> {
    let patch = json!({ "spec": { "template": { "spec": placement } } });
    let line = "-n kube-system patch deployment coredns --type=merge --patch-file=/dev/stdin";
    store.world.kubectl(line, &patch.to_string())?;
    let line = "-n kube-system rollout status deployment/coredns --timeout=4m";
    store.world.kubectl(line, "")?;
    let line = "-n kube-system get endpointslices -l kubernetes.io/service-name=kube-dns -o json";
    until("one name server answers", || {
        let slices: Value = serde_json::from_str(&store.world.kubectl(line, "")?)?;
        let endpoints = list(&slices["items"][0]["endpoints"]).iter();
        ensure!(
            endpoints
                .filter(|it| it["conditions"]["ready"] == true)
                .count()
                == 1
        );
        Ok(())
    })
}

fn serve_without_them(store: &Store<'_>) -> Result<()> {
    let leader = lead_from_own_node(store)?;
    let (ids, containers) = (member_ids(store)?, store.containers()?);
    let tls = store.tls(&store.credentials("client")?);
    let mut survivors = store.pods()?;
    survivors.retain(|pod| pod["metadata"]["name"] != leader["name"]);
    let connect = |pod: &Value| store.connect_to(text(&pod["status"]["podIP"]), Some(tls.clone()));
    let survivors = survivors.iter().map(connect).collect::<Result<Vec<_>>>()?;

    store.world.cluster.node(text(&leader["node"]))?.destroy()?;
    let lost = now();
    for channel in survivors {
        let put = pb::PutRequest {
            key: "greeting/text".into(),
            ..pb::PutRequest::default()
        };
        until("a survivor serves", || {
            store.call(KvClient::new(channel.clone()).put(put.clone()))?;
            range(store, channel.clone(), "greeting", 0)
        })?;
    }
    let took = lost.elapsed();
    store.say(&format!("both survivors served after {took:.1?}"));
    ensure!(took < FAILOVER_MAX, "the store served only after {took:?}");

    store.wait_status("the name server is blamed", |status| {
        let mut conditions = list(&status["conditions"]).iter();
        is(status, "Ready")
            && conditions.any(|it| text(&it["message"]).contains("look up the name"))
    })?;
    expect_in_status(store, "SlowNameLookup: ")?;
    ensure!(member_ids(store)? == ids, "a member was replaced");
    ensure!(store.containers()? == containers, "a member was restarted");
    Ok(())
}

/// Delays all packets to peer ports and to the API server, and deletes the leader's pod meanwhile.
pub(crate) fn slow_store_and_api_server(store: &Store<'_>) -> Result<()> {
    store.scale(3)?;
    let (ids, restarts_before) = (member_ids(store)?, restarts(store)?);
    let url = cluster::internal_api_url();
    let (_, port) = url.rsplit_once(':').context("the API server has no port")?;
    let rules = [
        "FORWARD -p tcp --dport 2380",
        &format!("INPUT -p tcp --dport {port}"),
    ];
    let _delay = Delay::start(store.world.cluster.namespace(), &rules, DELAY)?;
    let began = now();
    store.wait_status("the links are blamed", |status| is(status, "Slow"))?;
    expect_in_status(store, "SlowLink: the link between store-")?;
    super::members::delete_pod(store)?;
    let mut round = 0;
    while round == 0 || began.elapsed() < SLOW_TIME {
        archive::archived(store, &round.to_string())?;
        round += 1;
    }
    store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    ensure!(member_ids(store)? == ids, "a member was replaced");
    ensure!(
        restarts(store)? <= restarts_before,
        "a container was restarted"
    );
    Ok(())
}

fn expect_in_status(store: &Store<'_>, fragment: &str) -> Result<()> {
    until(&format!("the plugin prints {fragment:?}"), || {
        let output = store.plugin("status store")?;
        ensure!(output.contains(fragment), output);
        Ok(())
    })
}

fn member_ids(store: &Store<'_>) -> Result<Vec<Value>> {
    let status = store.status()?;
    Ok(list(&status["members"])
        .iter()
        .map(|member| member["id"].clone())
        .collect())
}

/// Of the members, the archiver and the operator.
fn restarts(store: &Store<'_>) -> Result<u64> {
    let mut count = 0;
    for namespace in [store.namespace, operator::NAMESPACE] {
        let pods = store
            .world
            .get(&format!("/api/v1/namespaces/{namespace}/pods"))?;
        let containers = list(&pods["items"])
            .iter()
            .flat_map(|pod| list(&pod["status"]["containerStatuses"]));
        count += containers
            .filter_map(|it| it["restartCount"].as_u64())
            .sum::<u64>();
    }
    Ok(count)
}
