//! Plays the first machine's part: mirrors the store, decides the move, and starts the new store.
//!
//! `move prepare` runs [`mirror`], and `move cutover` then takes the copy over in another process.
//! The move is decided when the copy is cut over. A failure before that leaves the old store in
//! service. Each step after it first looks at what an earlier run has done.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::MoveLeaderRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_storage::mvcc::RestoreOptions;
use tokio::time::{sleep, timeout};

use super::api::Api;
use super::machine::{DECIDED, MANIFEST, Machine, Peer, STATE, WAY_BACK_POD};
use super::{POLL_INTERVAL, Store, in_time, joiner, old_log, persist, rehearse, way_back_pod};
use crate::client::Endpoints;
use crate::config::flags::INITIAL_CLUSTER_TOKEN;
use crate::runtime::clock;
use crate::runtime::signals;
use crate::state::cluster;
use crate::tools::migrate::export::export;
use crate::tools::migrate::import::{adopt, import};
use crate::tools::migrate::mirror::back::WayBack;
use crate::tools::migrate::mirror::inward::Inward;
use crate::tools::migrate::mirror::survey::{self, Answer, Survey};
use crate::tools::migrate::mirror::write_block::{self, WriteBlock};
use crate::tools::migrate::mirror::{
    Monitor, Options, Plan, Report, Seal, Stop, Successor, switched_back, switched_inward,
};
use crate::tools::migrate::read_header;
use crate::tools::migrate::rehearsal::User;
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::target::Target;
use crate::transport::net::url::Url;

/// The time between two comparisons of a copy for Ballast with the old store.
const CHECK_INTERVAL: Duration = Duration::from_mins(5);
/// The limit for a request that needs a quorum. After the decision, the old store may lose its
/// quorum at any moment.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the last old member is asked to confirm the copy, before its own data is used instead.
const LAST_LOOKS: usize = 5;

/// The file by which `move cutover` asks the mirror of `move prepare` to end.
fn request_path() -> PathBuf {
    Path::new(STATE).join("cutover-requested")
}

/// The file that a command locks while it works on the copy.
fn lock_path() -> PathBuf {
    Path::new(STATE).join("lock")
}

/// Takes the lock on the copy, or fails at once.
pub(super) fn lock() -> Result<File> {
    let lock = File::create(lock_path())?;
    ensure!(
        lock.try_lock().is_ok(),
        "another `ballast move` runs on this machine"
    );
    Ok(lock)
}

/// Keeps the copy current until `move cutover` takes it over.
pub(super) async fn mirror(machine: &Machine, monitor: &Monitor) -> Result<String> {
    ensure!(
        !is_decided(machine)?,
        "the move is decided: run `ballast move cutover` again"
    );
    let _lock = lock()?;
    // A request that an interrupted `move cutover` has left would end this mirror.
    let request = request_path();
    staging::remove(&request)?;

    let own_endpoint = machine.own_endpoint()?;
    let target = target(machine)?;
    let follow = async {
        match machine.record.to {
            Store::Ballast => {
                inward(&own_endpoint, monitor)
                    .run(&target.data_dir, CHECK_INTERVAL)
                    .await
            }
            Store::Etcd => {
                way_back(machine, &own_endpoint, &target, monitor)
                    .run()
                    .await
            }
        }
    };

    let await_request = async {
        monitor.say("this machine mirrors the store: copying");
        while !monitor.is_shadowing() {
            sleep(POLL_INTERVAL).await;
        }
        monitor.say("ready: once every machine is, run `ballast move cutover` on this one");
        while !request.exists() {
            sleep(POLL_INTERVAL).await;
        }
    };

    // The mirror itself ends only at an error or a signal.
    tokio::select! {
        report = Box::pin(follow) => bail!("the mirror was stopped\n{}", report?),
        () = await_request => Ok("`ballast move cutover` has taken over\n".to_owned()),
    }
}

/// Decides the move, unless an earlier run has, and replaces the store on this machine.
pub(crate) async fn cut_over(
    timeout: Duration,
    skips_rehearsal: bool,
    monitor: &Monitor,
) -> Result<String> {
    let mut machine =
        Machine::load()?.context("run `ballast move prepare` on each machine first")?;
    let to = machine.record.to;
    let first = &machine.first().name;
    ensure!(
        machine.is_first(),
        "run this on {first}, which mirrors the store"
    );
    if machine.record.is_done {
        return Ok(format!("the store is {} already\n", to.name()));
    }
    signals::survive_hangup()?;

    // The checks come before the mirror is ended, so that a refusal leaves it running.
    let was_decided = is_decided(&machine)?;
    if !was_decided {
        check_readiness(&machine, timeout).await?;

        // Days may have passed since `move prepare`. Under the write block of an interrupted
        // attempt, which has rehearsed, another rehearsal would only lengthen the pause.
        if !machine.is_blocked().await? {
            let is_skipped = skips_rehearsal || machine.record.skips_rehearsal;
            rehearse::run(&machine, is_skipped, monitor).await?;
            check_readiness(&machine, timeout).await?;
        }
    }
    let _lock = take_over().await?;
    if !was_decided {
        Box::pin(decide(&machine, timeout, monitor)).await?;
    }

    // Up to the decision, the mirror's cut-over answers a signal by lifting its write block. From
    // here on nothing is undone.
    let stop = signals::stop_signal()?;
    tokio::select! {
        done = Box::pin(go_forward(&mut machine, monitor)) => done?,
        () = stop => bail!("interrupted after the decision: run `ballast move cutover` again"),
    }

    let warning = match machine.record.members.len() {
        1 => "",
        _ => "; until a second machine has joined, new writes are on one disk",
    };
    Ok(format!("the store is {} now{warning}\n", to.name()))
}

/// Whether the move is decided. The copy shows that first, and the record only a moment later.
fn is_decided(machine: &Machine) -> Result<bool> {
    Ok(machine.record.is_decided || seal_of_copy(machine)?.is_some())
}

/// Fails unless the record still describes the store, every other machine waits for the decision,
/// and the mirror has a sound copy.
async fn check_readiness(machine: &Machine, timeout: Duration) -> Result<()> {
    let record = &machine.record;
    let command = record.to.command();
    let own_member = machine.own_endpoint()?.connect_from(0).await?;

    // The new manifest and the new members come from the record, so a later change would be lost.
    ensure!(
        !machine.has_manifest_changed()
            && Peer::all_of(survey::members(&own_member).await?)? == record.members,
        "the manifest or the members have changed: run {command} on each machine again"
    );

    // A machine that waits keeps a lease alive. Under the write block of an interrupted attempt no
    // lease can be granted, but none expires either, so a second attempt finds the same leases.
    let others = &record.members[1..];
    let lease_ids = others.iter().map(|peer| peer.lease(record.to));
    let leases = own_member.leases(lease_ids).await?;
    for (peer, lease) in others.iter().zip(leases) {
        if lease.ttl > 0 {
            continue;
        }

        // A write block may have a NOSPACE alarm of its own.
        let alarms = own_member.status().await?.errors;
        let is_full = alarms.iter().any(|alarm| alarm.contains("NOSPACE"));
        ensure!(!is_full || machine.is_blocked().await?, joiner::NO_SPACE);
        bail!("{} is not waiting: run {command} there", peer.name);
    }

    Report::find(&machine.work_dir())
        .and_then(|report| report.verdict())
        .with_context(|| format!("{command} is not ready here"))?;

    // A refusal of the plan may name a flag, which `ballast move` itself does not have.
    let endpoints = machine.all_endpoints()?;
    let plan = Plan::rehearsed(&target(machine)?, &endpoints, &options(machine, timeout)).await?;
    plan.verdict().map_err(|why| {
        anyhow!(
            "{why:#}. The new member takes its flags from {MANIFEST}; after a change there, run \
             {command} again"
        )
    })
}

fn options(machine: &Machine, timeout: Duration) -> Options {
    Options {
        timeout,
        // The old members stop only once they see the decision, so the cut-over cannot await that.
        stop: Stop::ByCaller,
        stopped: Vec::new(),
        quota_bytes: machine.quota_bytes(),
        for_operator: false,
        successor: Successor::OfCaller,
    }
}

/// Ends the mirror of `move prepare`, and returns the lock that it held.
async fn take_over() -> Result<File> {
    const PATIENCE: Duration = Duration::from_mins(5);
    let lock = File::create(lock_path())?;
    let request = request_path();
    staging::write(&request, "")?;

    let began = clock::now();
    while lock.try_lock().is_err() {
        ensure!(
            clock::now() - began < PATIENCE,
            "another `ballast move` runs on this machine"
        );
        sleep(POLL_INTERVAL).await;
    }

    staging::remove(&request)?;
    Ok(lock)
}

/// Blocks the old store's writes and cuts the copy over, which is the decision. After a failure the
/// mirror's cut-over lifts the write block.
async fn decide(machine: &Machine, timeout: Duration, monitor: &Monitor) -> Result<()> {
    let endpoints = machine.all_endpoints()?;
    let target = target(machine)?;

    // This machine's member must end up with every write, and a leader's log has them all.
    let survey = Survey::take(&endpoints).await;
    let own_id = machine.own().id;
    let leads_elsewhere =
        |answer: &Answer<'_>| answer.status.leader == answer.id && answer.id != own_id;
    if let Some(leader) = survey.answers().find(leads_elsewhere) {
        let request = MoveLeaderRequest { target_id: own_id };
        let call = async |channel| MaintenanceClient::new(channel).move_leader(request).await;
        let moved = leader.connection.call(call).await;
        moved.context("make this machine's member the leader")?;
    }

    let options = options(machine, timeout);
    monitor.say("comparing the copy; writes pause from the second comparison on");
    let outcome = match machine.record.to {
        Store::Ballast => {
            inward(&endpoints, monitor)
                .cut_over(&target, &options)
                .await
        }
        Store::Etcd => {
            way_back(machine, &endpoints, &target, monitor)
                .cut_over(&options)
                .await
        }
    };
    // The mirror's text tells a person to stop the old store, which this command does itself.
    outcome.map(drop)
}

/// Carries out a decided move, from wherever an earlier run has left it.
async fn go_forward(machine: &mut Machine, monitor: &Monitor) -> Result<()> {
    if !machine.record.is_decided {
        record_decision(machine, monitor).await?;
    }
    let seal = machine
        .record
        .seal
        .clone()
        .context("the record has no seal")?;

    let replaced = machine.work_dir().join("member");
    staging::settle_exchange(&replaced, &machine.member_dir())?;
    if machine.holds_old_data() {
        confirm_copy(machine, &seal, monitor).await?;
        machine.keep_changed_manifest(monitor)?;
        switch(machine, &seal, monitor).await?;
    }

    // An earlier release, whose move this may be, has left the new data to root.
    let owner = machine.owner()?;
    if User::owner_of(&machine.member_dir())?.uid != owner.uid {
        owner.take_over(&machine.member_dir())?;
    }

    // `switch` has written the new manifest only if it could use the mirror's copy.
    start_as_only_member(machine)?;

    // The exchange has left the old data in the work directory, which is about to be deleted.
    if machine.record.to.other().owns(&replaced) {
        machine.keep_old_data(&replaced)?;
    }
    staging::remove(&machine.work_dir())?;

    await_new_member(machine, monitor).await?;
    update_kubernetes(machine, monitor).await?;
    machine.record.is_done = true;
    machine.save()
}

/// Saves the decision and the copy's seal in the record, which outlives the work directory.
async fn record_decision(machine: &mut Machine, monitor: &Monitor) -> Result<()> {
    let seal = seal_of_copy(machine)?.context("the copy has no seal")?;

    // If the write block does not hold, this member's data replaces the copy. So the member must
    // have all that the copy has, before the others are told to stop.
    let own_endpoint = machine.own_endpoint()?;
    let has_reached_seal = async || {
        let status = own_endpoint.connect_from(0).await?.status().await?;
        ensure!(status.raft_applied_index >= seal.index, "it is behind");
        Ok(())
    };
    persist(
        "see the fence on this machine's member",
        monitor,
        has_reached_seal,
    )
    .await?;

    machine.record.seal = Some(seal);
    machine.record.is_decided = true;
    machine.save()
}

/// Has the other machines stop their members, and records whether the copy still has every write.
async fn confirm_copy(machine: &mut Machine, seal: &Seal, monitor: &Monitor) -> Result<()> {
    // An earlier run's confirmation is checked again. The only member of a store has a quorum by
    // itself, so someone may have lifted its write block since.
    let own_endpoint = machine.own_endpoint()?;
    let is_still_confirmed =
        machine.record.is_confirmed && Survey::take(&own_endpoint).await.check(seal).is_ok();
    if is_still_confirmed {
        return Ok(());
    }

    monitor.say(&format!(
        "the move is decided at revision {}",
        seal.revision
    ));
    let others_stop = await_others(machine, seal, monitor);
    machine.record.is_confirmed = in_time("an old member still runs", others_stop).await??;
    machine.save()
}

/// Tells the other machines of the decision, and waits until their members are silent. Returns
/// whether this machine's member then shows that nothing was written since the seal.
async fn await_others(machine: &Machine, seal: &Seal, monitor: &Monitor) -> Result<bool> {
    let endpoints = machine.all_endpoints()?;
    let mut survey = Survey::take(&endpoints).await;
    let is_own = |answer: &Answer<'_>| answer.id == machine.own().id;

    let mut last_line = String::new();
    loop {
        let mut running: Vec<_> = survey.running(seal).into_iter().map(Url::as_str).collect();
        running.retain(|url| *url != machine.own().client_url);
        if running.is_empty() {
            break;
        }

        // The decision is announced only through this machine's member, which thereby has every
        // entry that came before the announcement.
        let line = match survey.answers().find(is_own) {
            Some(own_answer) => {
                announce_decision(&own_answer, seal).await;
                let command = machine.record.to.command();
                let urls = running.join(", ");
                format!("waiting for {command} on other machines to stop {urls}")
            }
            None => "waiting for this machine's old member to answer".to_owned(),
        };
        if line != last_line {
            monitor.say(&line);
            last_line = line;
        }

        sleep(POLL_INTERVAL).await;
        survey.repeat().await;
    }

    // All members were asked at once, so this member may have answered before the others' last
    // write. It is asked again. Its revision proves nothing until it has applied what is committed.
    for _ in 0..LAST_LOOKS {
        survey.repeat().await;
        let has_applied_all = |answer: Answer<'_>| {
            is_own(&answer) && answer.status.raft_applied_index >= answer.status.raft_index
        };
        if survey.answers().any(has_applied_all) {
            return Ok(survey.check(seal).is_ok());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// Raises the alarm that tells the other machines of the decision, if the member that gave `answer`
/// is of the old store and does not show that alarm yet.
async fn announce_decision(answer: &Answer<'_>, seal: &Seal) {
    let is_old_store = answer.cluster_id == seal.cluster_id;
    let is_announced = write_block::alarms_in(answer.status).any(|id| id == DECIDED);
    if is_old_store && !is_announced {
        // A failure is ignored, because the caller tries again until a status shows the alarm.
        let alarm = WriteBlock::new(answer.connection, DECIDED);
        let _ = timeout(QUORUM_TIMEOUT, alarm.raise()).await;
    }
}

/// Stops the old member, and puts the new data in place of its own.
async fn switch(machine: &mut Machine, seal: &Seal, monitor: &Monitor) -> Result<()> {
    let new_member = machine.work_dir().join("member");

    // A Ballast that starts before the exchange must not adopt the old data meanwhile.
    let _adoption = Staging::beside(&machine.record.data_dir, adopt::ADOPTING)?;

    if machine.record.is_confirmed {
        // The new manifest makes the kubelet stop the old container and start the new one. The
        // exchange is quicker than that start, and a new member that came first would refuse the
        // old data.
        machine.owner()?.take_over(&new_member)?;
        start_as_only_member(machine)?;
        let _lock = machine.lock_old_data().await?;

        // Of several members, this one has had no quorum since the confirmation. The only member
        // of a store has had one until now.
        let had_quorum = machine.record.members.len() == 1;
        if !had_quorum || old_log::has_write_block_held(machine, seal) {
            return staging::exchange(&new_member, &machine.member_dir());
        }
        machine.record.is_confirmed = false;
        machine.save()?;
    }

    // The mirror's copy may lack writes, so it is made again from the old member. Without a
    // manifest, the kubelet stops that member and starts nothing meanwhile.
    monitor.say("the old store may have accepted writes since: copying its stopped member");
    staging::remove(Path::new(MANIFEST))?;
    let _lock = machine.lock_old_data().await?;

    let record = &machine.record;
    let target = target(machine)?;
    staging::remove(&target.data_dir)?;
    let output = match record.to {
        Store::Ballast => import(&record.data_dir, None, RestoreOptions::default(), &target)?,
        Store::Etcd => export(&record.data_dir, None, &target)?,
    };
    monitor.say(output.lines().last().unwrap_or_default());

    machine.owner()?.take_over(&new_member)?;
    staging::exchange(&new_member, &machine.member_dir())
}

/// Writes the manifest of a new store that has only this machine's member.
fn start_as_only_member(machine: &Machine) -> Result<()> {
    let member = format!("{}={}", machine.record.name, machine.own().raft_url);
    machine.start_new_member(&[member])
}

/// Waits until the new member serves. It has the old one's URL, but another cluster ID.
async fn await_new_member(machine: &Machine, monitor: &Monitor) -> Result<()> {
    let own_endpoint = machine.own_endpoint()?;
    let serves = async || {
        let header = read_header(&own_endpoint.connect_from(0).await?, 0).await?;
        ensure!(
            header.cluster_id != machine.record.cluster_id,
            "the old member still runs"
        );
        Ok(())
    };
    persist("see the new member serve", monitor, serves).await
}

/// Starts or stops the pod of the way back, and tells kubeadm and the API server of the new image.
async fn update_kubernetes(machine: &Machine, monitor: &Monitor) -> Result<()> {
    let record = &machine.record;
    match record.to {
        Store::Ballast => way_back_pod::manifest(machine)?.write(Path::new(WAY_BACK_POD))?,
        Store::Etcd => staging::remove(Path::new(WAY_BACK_POD))?,
    }

    // Unless its configuration names the new image, `kubeadm upgrade` brings the old one back.
    let configure = async || {
        let api = Api::open()?;
        api.set_image_fields(&record.new_image_fields).await?;
        api.refresh_pod(&record.name).await
    };
    persist("update kubeadm's configuration", monitor, configure).await
}

/// The seal of the copy in the work directory, if that copy is cut over.
fn seal_of_copy(machine: &Machine) -> Result<Option<Seal>> {
    match machine.record.to {
        Store::Ballast => switched_inward(&machine.work_dir()),
        Store::Etcd => switched_back(&machine.work_dir()),
    }
}

/// The member that the copy is made for: the only one of a new cluster, with the old member's name
/// and peer URL.
fn target(machine: &Machine) -> Result<Target> {
    let own = machine.own();
    let peer_url = Url::parse(&own.raft_url).map_err(anyhow::Error::msg)?;
    let initial_cluster = BTreeMap::from([(own.name.clone(), vec![peer_url])]);
    let members = cluster::founders(&initial_cluster, INITIAL_CLUSTER_TOKEN.default);
    Ok(Target {
        data_dir: machine.work_dir(),
        member_id: MemberId(members[0].id),
        members,
    })
}

fn inward<'a>(endpoints: &'a Endpoints, monitor: &'a Monitor) -> Inward<'a> {
    Inward {
        endpoints,
        monitor,
        owner: None,
    }
}

fn way_back<'a>(
    machine: &Machine,
    endpoints: &'a Endpoints,
    target: &'a Target,
    monitor: &'a Monitor,
) -> WayBack<'a> {
    WayBack {
        endpoints,
        monitor,
        target,
        prove_with: None,
        quota_bytes: machine.quota_bytes(),
    }
}
