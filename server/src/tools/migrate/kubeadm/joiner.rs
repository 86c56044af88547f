//! The part of every machine but the first: it waits, stops its member, and joins the new store.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use futures::stream;
use pb::cluster_client::ClusterClient;
use pb::lease_client::LeaseClient;
use tokio::time::{sleep, timeout};

use super::api::Api;
use super::machine::{DECIDED, MANIFEST, Machine};
use super::{POLL_INTERVAL, RETRY_INTERVAL, persist};
use crate::config::data_dir;
use crate::consensus::client::{Connection, Endpoints};
use crate::tools::migrate::mirror::survey::{self, Survey};
use crate::tools::migrate::mirror::{Monitor, read_header, write_block};
use crate::tools::offline::staging;

const LEASE_TTL: i64 = 10;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(machine: &mut Machine, monitor: &Monitor) -> Result<String> {
    if !machine.record.is_decided {
        let endpoints = machine.endpoints(&machine.record.members)?;
        tokio::select! {
            () = await_decision(machine, &endpoints) => {}
            () = show_readiness(machine, &endpoints, monitor) => {}
        }
        machine.record.is_decided = true;
        machine.save()?;
    }
    let (own, data_dir) = (machine.own(), &machine.record.data_dir);
    if machine.holds_old_data() {
        monitor.say("the move is decided: stopping this machine's member");
        staging::remove(Path::new(MANIFEST))?;
        let _lock = machine.lock_old_data().await?;
        machine.keep_old_data(&machine.member_dir())?;
        // In case the kubelet starts the old container once more.
        data_dir::reserve(data_dir);
    }
    let first = machine.endpoints([machine.first()])?;
    let add = async || add_learner(machine, &connect(machine, &first).await?).await;
    let members = persist("join the new store", monitor, add).await;
    data_dir::unreserve(data_dir)?;
    machine.start_new_member(&members)?;
    let promote = async || promote(machine, &connect(machine, &first).await?).await;
    persist("promote the new member", monitor, promote).await;
    let refresh = async || Api::open()?.refresh_pod(&own.name).await;
    persist("publish the new pod", monitor, refresh).await;
    machine.record.is_done = true;
    machine.save()?;
    Ok(format!(
        "this machine runs {} now\n",
        machine.record.to.name()
    ))
}

/// The alarm shows on any member that still runs, and the new store on the first machine.
async fn await_decision(machine: &Machine, endpoints: &Endpoints) {
    let mut survey = Survey::take(endpoints).await;
    let shows_decision = |answer: survey::Answer<'_>| {
        if answer.cluster_id == machine.record.cluster_id {
            write_block::alarms_in(answer.status).any(|id| id == DECIDED)
        } else {
            answer.url.as_str() == machine.first().client_url
        }
    };
    while !survey.answers().any(shows_decision) {
        sleep(POLL_INTERVAL).await;
        survey.repeat().await;
    }
}

/// Keeps this machine's lease alive, and never returns.
async fn show_readiness(machine: &Machine, endpoints: &Endpoints, monitor: &Monitor) {
    let (id, mut is_shown) = (machine.own().lease(machine.record.to), false);
    let (mut connection, mut failures) = (None, 0);
    loop {
        let renewal = async {
            let member = match connection.take() {
                Some(kept) => kept,
                None => endpoints.connect_from(failures).await?,
            };
            renew(&member, id).await.map(|()| member)
        };
        // A failure needs no report: the cut-over names a machine whose lease is missing.
        connection = timeout(RENEWAL_TIMEOUT, renewal)
            .await
            .ok()
            .and_then(Result::ok);
        failures += usize::from(connection.is_none());
        if connection.is_some() && !std::mem::replace(&mut is_shown, true) {
            let first = &machine.first().name;
            monitor.say(&format!(
                "ready: waiting for `ballast move cutover` on {first}"
            ));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn renew(member: &Connection, id: i64) -> Result<()> {
    let request = || stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let renew = async |channel| LeaseClient::new(channel).lease_keep_alive(request()).await;
    let renewed = member.call(renew).await?.message().await?;
    if renewed.is_none_or(|it| it.ttl <= 0) {
        let request = pb::LeaseGrantRequest { id, ttl: LEASE_TTL };
        let grant = async |channel| LeaseClient::new(channel).lease_grant(request).await;
        member.call(grant).await?;
    }
    Ok(())
}

async fn connect(machine: &Machine, first: &Endpoints) -> Result<Connection> {
    let connection = first.connect_from(0).await?;
    ensure!(
        read_header(&connection, 0).await?.cluster_id != machine.record.cluster_id,
        "{} still runs the old store",
        machine.first().name
    );
    Ok(connection)
}

/// Returns the members as `name=URL`. The store takes one learner at a time.
async fn add_learner(machine: &Machine, store: &Connection) -> Result<Vec<String>> {
    let own = machine.own();
    let is_own = |member: &pb::Member| member.peer_ur_ls.contains(&own.raft_url);
    let mut members = survey::members(store).await?;
    if !members.iter().any(is_own) {
        ensure!(
            !members.iter().any(|it| it.is_learner),
            "another machine is joining"
        );
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![own.raft_url.clone()],
            is_learner: true,
        };
        let add = async |channel| {
            ClusterClient::new(channel)
                .member_add(request.clone())
                .await
        };
        members = store.call(add).await?.members;
    }
    let entry = |member: &pb::Member| {
        let name = if is_own(member) {
            &own.name
        } else {
            &member.name
        };
        ensure!(!name.is_empty(), "another machine is joining");
        Ok(format!(
            "{name}={}",
            member.peer_ur_ls.join(&format!(",{name}="))
        ))
    };
    members.iter().map(entry).collect()
}

async fn promote(machine: &Machine, store: &Connection) -> Result<()> {
    let members = survey::members(store).await?;
    let own = members
        .iter()
        .find(|it| it.peer_ur_ls.contains(&machine.own().raft_url));
    let own = own.context("it has been removed: run this command again")?;
    if own.is_learner {
        let request = pb::MemberPromoteRequest { id: own.id };
        let promote = async |channel| ClusterClient::new(channel).member_promote(request).await;
        store.call(promote).await?;
    }
    Ok(())
}
