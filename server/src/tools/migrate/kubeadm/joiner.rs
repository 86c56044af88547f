//! Plays the part of every machine but the first: waits, stops its member, and joins the new store.
//!
//! The machines talk only through the old store. This one shows by a lease that it is ready, and
//! the first announces its decision by an alarm.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb as pb;
use futures::stream;
use pb::cluster_client::ClusterClient;
use pb::lease_client::LeaseClient;
use tokio::time::{sleep, timeout};

use super::api::Api;
use super::machine::{DECIDED, MANIFEST, Machine};
use super::{POLL_INTERVAL, RETRY_INTERVAL, persist};
use crate::client::{ClientError, Connection, Endpoints};
use crate::config::data_dir;
use crate::tools::migrate::mirror::survey::{self, Answer, Survey};
use crate::tools::migrate::mirror::{Monitor, write_block};
use crate::tools::migrate::read_header;
use crate::tools::offline::staging;

/// The TTL in seconds of the lease that shows this machine to be ready.
const LEASE_TTL: i64 = 10;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A failed renewal is reported after this many in a row. An election causes fewer.
const FAILURES_TO_REPORT: usize = 5;
const REVOCATION_ATTEMPTS: usize = 10;
/// Why a machine cannot show that it is ready, and what to do then.
pub(super) const NO_SPACE: &str = "the store has a NOSPACE alarm, and grants no lease by which a \
    machine could show that it is ready. Compact and defragment the store, or raise \
    --quota-backend-bytes in each manifest, and then run `etcdctl alarm disarm`";

/// Moves this machine's member, from wherever an earlier run has left it.
pub(super) async fn run(machine: &mut Machine, monitor: &Monitor) -> Result<String> {
    if !machine.record.is_decided {
        let endpoints = machine.all_endpoints()?;
        let stay_ready = async {
            tokio::select! {
                () = show_readiness(machine, &endpoints, monitor) => {}
                changed = await_changed_manifest(machine) => changed?,
            }
            withdraw_readiness(machine, &endpoints).await;
            let command = machine.record.to.command();
            bail!("{MANIFEST} has changed, so this machine is not ready: run {command} again")
        };
        tokio::select! {
            () = await_decision(machine, &endpoints) => {}
            failed = stay_ready => return failed,
        }

        // The decision is saved before the member stops, so that a later run only goes forward.
        machine.record.is_decided = true;
        machine.save()?;
    }

    if machine.holds_old_data() {
        monitor.say("the move is decided: stopping this machine's member");
        machine.keep_changed_manifest(monitor)?;
        stop_old_member(machine).await?;
    }

    // The new member starts empty, and gets its data from the first machine. Each attempt connects
    // anew, because the old member may still answer at that machine's URL.
    let first = machine.endpoints([machine.first()])?;
    let join = async || add_learner(machine, &connect_to_new_store(machine, &first).await?).await;
    let members = persist("join the new store", monitor, join).await?;
    data_dir::unreserve(&machine.record.data_dir)?;
    machine.start_new_member(&members)?;

    // The store refuses the promotion until the learner has caught up.
    let promote = async || promote(machine, &connect_to_new_store(machine, &first).await?).await;
    persist("promote the new member", monitor, promote).await?;

    let refresh = async || Api::open()?.refresh_pod(&machine.own().name).await;
    persist("publish the new pod", monitor, refresh).await?;

    machine.record.is_done = true;
    machine.save()?;
    Ok(format!(
        "this machine runs {} now\n",
        machine.record.to.name()
    ))
}

/// Makes the kubelet stop the old member, and sets that member's data aside.
async fn stop_old_member(machine: &Machine) -> Result<()> {
    staging::remove(Path::new(MANIFEST))?;
    let _lock = machine.lock_old_data().await?;
    machine.keep_old_data(&machine.member_dir())?;

    // The kubelet may start the old container once more, and etcd must not create new data then.
    data_dir::reserve(&machine.record.data_dir);
    Ok(())
}

/// Waits for either sign of the decision: its alarm on a member of the old store, or another store
/// on the first machine. The second sign remains when all old members have stopped.
async fn await_decision(machine: &Machine, endpoints: &Endpoints) {
    let shows_decision = |answer: Answer<'_>| {
        let is_old_store = answer.cluster_id == machine.record.cluster_id;
        if is_old_store {
            write_block::alarms_in(answer.status).any(|id| id == DECIDED)
        } else {
            answer.url.as_str() == machine.first().client_url
        }
    };

    let mut survey = Survey::take(endpoints).await;
    while !survey.answers().any(shows_decision) {
        sleep(POLL_INTERVAL).await;
        survey.repeat().await;
    }
}

/// Keeps this machine's lease alive, and never returns. Says whenever the machine becomes ready or
/// ceases to be, and why.
async fn show_readiness(machine: &Machine, endpoints: &Endpoints, monitor: &Monitor) {
    let lease_id = machine.own().lease(machine.record.to);
    let first = &machine.first().name;
    let mut connection = None;
    let mut failures = 0;
    let mut last_line = String::new();
    loop {
        // A connection is kept while it works. After each failure the next endpoint is tried first.
        let renewal = async {
            let member = match connection.take() {
                Some(kept) => kept,
                None => endpoints.connect_from(failures).await?,
            };
            renew_or_grant(&member, lease_id).await.map(|()| member)
        };
        let renewed = timeout(RENEWAL_TIMEOUT, renewal).await;

        let line = match renewed.unwrap_or_else(|_| Err(anyhow!("the store does not answer"))) {
            Ok(member) => {
                connection = Some(member);
                failures = 0;
                format!("ready: waiting for `ballast move cutover` on {first}")
            }
            Err(error) => {
                failures += 1;
                let is_full = |error: &ClientError| error.is(EtcdError::NoSpace);
                if error.downcast_ref().is_some_and(is_full) {
                    format!("not ready yet, because {NO_SPACE}")
                } else if failures == FAILURES_TO_REPORT {
                    format!("not ready yet, because its lease cannot be renewed ({error:#})")
                } else {
                    last_line.clone()
                }
            }
        };
        if line != last_line {
            monitor.say(&line);
            last_line = line;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns when the manifest is no longer the one that was rehearsed. Once a cut-over has blocked
/// writes it counts on this machine, so a change then is passed over.
async fn await_changed_manifest(machine: &Machine) -> Result<()> {
    while !machine.has_manifest_changed() || machine.is_blocked().await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Revokes this machine's lease, so that a cut-over is refused from now on. The changed manifest
/// restarts a member, which may cost the store its quorum for a while.
async fn withdraw_readiness(machine: &Machine, endpoints: &Endpoints) {
    let id = machine.own().lease(machine.record.to);
    let request = pb::LeaseRevokeRequest { id };
    let revoke = async |channel| LeaseClient::new(channel).lease_revoke(request).await;

    // A lease that is not revoked in the end expires by itself.
    for attempt in 0..REVOCATION_ATTEMPTS {
        let revocation = async { endpoints.connect_from(attempt).await?.call(revoke).await };
        match timeout(RENEWAL_TIMEOUT, revocation).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) if !error.is_transient() => return,
            _ => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Renews the lease `id`, or grants it if the store does not have it.
async fn renew_or_grant(member: &Connection, id: i64) -> Result<()> {
    let requests = || stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let renew = async |channel| LeaseClient::new(channel).lease_keep_alive(requests()).await;
    let renewed = member.call(renew).await?.message().await?;

    if renewed.is_none_or(|response| response.ttl <= 0) {
        let request = pb::LeaseGrantRequest { id, ttl: LEASE_TTL };
        let grant = async |channel| LeaseClient::new(channel).lease_grant(request).await;
        member.call(grant).await?;
    }
    Ok(())
}

/// Connects to the first machine's member, and fails while that is still the old one.
async fn connect_to_new_store(machine: &Machine, first: &Endpoints) -> Result<Connection> {
    let connection = first.connect_from(0).await?;
    ensure!(
        read_header(&connection, 0).await?.cluster_id != machine.record.cluster_id,
        "{} still runs the old store",
        machine.first().name
    );
    Ok(connection)
}

/// Adds this machine's member as a learner, unless an earlier attempt has. Returns all members as
/// `name=URL`, for `--initial-cluster`.
async fn add_learner(machine: &Machine, store: &Connection) -> Result<Vec<String>> {
    // A member has no name until it has started, so this machine's is known by its peer URL.
    let own = machine.own();
    let is_own = |member: &pb::Member| member.peer_ur_ls.contains(&own.raft_url);

    let mut members = survey::members(store).await?;
    if !members.iter().any(is_own) {
        // The store takes one learner at a time.
        ensure!(
            !members.iter().any(|member| member.is_learner),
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

    // The list needs every name, so it must wait for another member that has yet to start.
    let name_and_urls = |member: &pb::Member| {
        let name = if is_own(member) {
            &own.name
        } else {
            &member.name
        };
        ensure!(!name.is_empty(), "another machine is joining");
        // `--initial-cluster` repeats the name before each of a member's URLs.
        let urls = member.peer_ur_ls.join(&format!(",{name}="));
        Ok(format!("{name}={urls}"))
    };
    members.iter().map(name_and_urls).collect()
}

/// Makes this machine's member a voter, unless it is one.
async fn promote(machine: &Machine, store: &Connection) -> Result<()> {
    let members = survey::members(store).await?;
    let own = members
        .iter()
        .find(|member| member.peer_ur_ls.contains(&machine.own().raft_url))
        .context("it has been removed: run this command again")?;

    if own.is_learner {
        let request = pb::MemberPromoteRequest { id: own.id };
        let promote = async |channel| ClusterClient::new(channel).member_promote(request).await;
        store.call(promote).await?;
    }
    Ok(())
}
