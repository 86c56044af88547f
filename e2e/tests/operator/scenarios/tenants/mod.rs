//! Steps with a store that declares authentication, through its life and with many clients.

pub(crate) mod guide;
mod intruder;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::kubernetes::operator;
use ballast_e2e::wait::now;
use futures::{StreamExt as _, stream};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::data::range;
use super::store::Store;
use super::world::{TIMEOUT, is, list, text, until};
use super::{archive, hundred, in_place, members, updates};

const AUTH: &str = "auth: {mode: Enabled}, compaction: {mode: Periodic, retention: 5m}";
const TEAMS: [(&str, &str); 2] = [("team-a", "/team-a/"), ("team-b", "/team-b/")];
const REMOVAL_MAX: Duration = Duration::from_secs(10);

/// The field `clients`, from names and prefixes.
fn clients(all: &[(impl AsRef<str>, impl AsRef<str>)]) -> String {
    let entries = all.iter().map(|(name, prefix)| {
        let (name, prefix) = (name.as_ref(), prefix.as_ref());
        format!("{{name: {name}, permissions: [{{prefix: {prefix}, access: ReadWrite}}]}}")
    });
    format!("clients: [{}]", entries.collect::<Vec<_>>().join(", "))
}

pub(super) fn connect_as(store: &Store<'_>, client: &str) -> Result<Channel> {
    let credentials = store.credentials(&format!("client-{client}"))?;
    store.connect_with(Some(store.tls(&credentials)))
}

pub(super) fn put(
    store: &Store<'_>,
    channel: &Channel,
    key: &str,
) -> tonic::Result<pb::PutResponse> {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    store.call(KvClient::new(channel.clone()).put(request))
}

pub(super) fn is_denied<T>(result: tonic::Result<T>) -> bool {
    result.is_err_and(|status| status.code() == Code::PermissionDenied)
}

fn watch(store: &Store<'_>, channel: &Channel, key: &str) -> Result<Streaming<pb::WatchResponse>> {
    let create = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    Ok(store.call(WatchClient::new(channel.clone()).watch(requests))?)
}

fn next(store: &Store<'_>, watch: &mut Streaming<pb::WatchResponse>) -> Result<pb::WatchResponse> {
    let response = async { tokio::time::timeout(TIMEOUT, watch.message()).await };
    (store.world.inside.block_on(response)??).context("the watch has ended")
}

fn expect_served(store: &Store<'_>) -> Result<()> {
    store.wait_status("the accounts match", |status| is(status, "Authenticated"))?;
    until("a tenant writes", || {
        Ok(put(store, &connect_as(store, "team-b")?, "/team-b/key")?)
    })
    .map(drop)
}

pub(crate) fn create_single(store: &Store<'_>) -> Result<()> {
    store.create(&format!("replicas: 1, {AUTH}, {}", clients(&TEAMS)))
}

/// A watch outlasts a wider permission, and ends with its client. The client's keys stay.
pub(crate) fn widen_and_remove(store: &Store<'_>) -> Result<()> {
    let with_third = |prefix| clients(&[TEAMS[0], TEAMS[1], ("team-c", prefix)]);
    store.change(&with_third("/team-c/pods/"))?;
    let channel = connect_as(store, "team-c")?;
    let mut watch = watch(store, &channel, "/team-c/pods/key")?;
    ensure!(!next(store, &mut watch)?.canceled);
    ensure!(is_denied(put(store, &channel, "/team-c/key")));

    store.change(&with_third("/team-c/"))?;
    put(store, &channel, "/team-c/key")?;
    put(store, &channel, "/team-c/pods/key")?;
    ensure!(next(store, &mut watch)?.events.len() == 1);

    let start = now();
    store.patch(&clients(&TEAMS))?;
    ensure!(next(store, &mut watch)?.canceled);
    ensure!(is_denied(put(store, &channel, "/team-c/key")));
    in_place::report(store, "the client is out", start.elapsed(), REMOVAL_MAX)?;

    ensure!(range(store, store.connect()?, "/team-c", 0)?.count == 2);
    store.settle()
}

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    let fields = format!("{}, {AUTH}, {}", in_place::fields(), clients(&TEAMS));
    intruder::during(store, "team-a", || store.create(&fields))?;
    store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    expect_served(store)
}

pub(crate) fn update(store: &Store<'_>) -> Result<()> {
    intruder::during(store, "team-a", || {
        updates::options(store)?;
        members::hibernate(store)
    })?;
    expect_served(store)
}

pub(crate) fn recover(store: &Store<'_>) -> Result<()> {
    intruder::during(store, "team-a", || {
        in_place::lose_volumes(store, &list(&store.status()?["members"])[1..])?;
        store.plugin("recover store --yes --timeout=5m")?;
        store.settle()
    })?;
    expect_served(store)
}

/// Goes back to a time without authentication, at which a removed client could read everything.
pub(crate) fn restore_open_data(store: &Store<'_>) -> Result<()> {
    store.change(&clients(&[TEAMS[0], TEAMS[1], ("removed", "/")]))?;
    store.change("auth: {mode: Disabled}")?;
    ensure!(range(store, connect_as(store, "team-a")?, "/team-b", 0)?.count == 1);
    let time = archive::archived(store, "open")?;

    store.change(&format!("{AUTH}, {}", clients(&TEAMS)))?;
    archive::archived(store, "closed")?;
    intruder::during(store, "removed", || {
        store.plugin(&format!(
            "restore store --in-place --at {time} --yes --timeout=5m"
        ))?;
        store.settle()
    })?;

    archive::expect_value(store, "open")?;
    ensure!(is_denied(put(
        store,
        &connect_as(store, "team-a")?,
        "/team-b/key"
    )));
    expect_served(store)
}

/// Three members with the most clients that a spec may list.
pub(crate) fn create_crowded(store: &Store<'_>) -> Result<()> {
    let all: Vec<_> = (0..128)
        .map(|n| (format!("t{n}"), format!("/t{n}/")))
        .collect();
    // A compaction changes the status, so none may fall into the time in which `idle` counts.
    let auth = AUTH.replace("5m", "24h");
    let start = now();
    store.create(&format!("replicas: 3, {auth}, {}", clients(&all)))?;
    store.say(&format!("settled after {:.0?}", start.elapsed()));

    put(store, &connect_as(store, "t127")?, "/t127/key")?;
    Ok(())
}

/// Passes over a settled store write neither to Kubernetes nor to its accounts.
pub(crate) fn idle(store: &Store<'_>) -> Result<()> {
    let pods = format!("/api/v1/namespaces/{}/pods", operator::NAMESPACE);
    let pod = store.world.get(&pods)?["items"][0]["metadata"]["name"].take();
    let passes = |part: &str| {
        let metrics =
            (store.world).get_text(&format!("{pods}/{}:8080/proxy/metrics", text(&pod)))?;
        let series =
            format!("ballast_operator_reconcile_duration_seconds_{part}{{kind=\"StoreCluster\"}} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
        anyhow::Ok(
            value
                .context("the operator counts no passes")?
                .parse::<f64>()?,
        )
    };
    let wait_for_passes = |more: f64| {
        let target = passes("count")? + more;
        until("further passes", || {
            ensure!(passes("count")? >= target);
            Ok(())
        })
    };
    let written = || {
        let status =
            store.call(AuthClient::new(store.connect()?).auth_status(pb::AuthStatusRequest {}))?;
        let mut lines = hundred::writes(store)?;
        lines.push(format!("the accounts' revision {}", status.auth_revision));

        // These show what a write of the status has changed.
        let status = store.status()?;
        let fields = status.as_object().into_iter().flatten();
        lines.extend(fields.map(|(name, value)| format!("status.{name} is {value}")));
        anyhow::Ok(lines)
    };

    wait_for_passes(2.0)?;
    let (before, count, seconds) = (written()?, passes("count")?, passes("sum")?);
    wait_for_passes(3.0)?;
    let mean = (passes("sum")? - seconds) / (passes("count")? - count);
    store.say(&format!("a pass takes {mean:.2} s"));

    let mut new = written()?;
    new.retain(|line| !before.contains(line));
    ensure!(new.is_empty(), "an idle store causes writes: {new:#?}");
    Ok(())
}
