//! The part of the first machine: it mirrors the store, decides the move, and starts the new store.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::MoveLeaderRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_storage::mvcc::RestoreOptions;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::api::Api;
use super::machine::{self, DECIDED, MANIFEST, Machine, Peer, STANDBY, STATE, WAY_BACK_POD};
use super::manifest::Manifest;
use super::{POLL_INTERVAL, Store, persist};
use crate::config::data_dir::EXCHANGED;
use crate::config::flags::INITIAL_CLUSTER_TOKEN;
use crate::consensus::client::Endpoints;
use crate::runtime::clock;
use crate::runtime::signals;
use crate::state::cluster;
use crate::tools::migrate::export::export;
use crate::tools::migrate::import::import;
use crate::tools::migrate::mirror::back::{self, WayBack};
use crate::tools::migrate::mirror::inward::{self, Inward};
use crate::tools::migrate::mirror::survey::{self, Survey};
use crate::tools::migrate::mirror::write_block::{self, WriteBlock};
use crate::tools::migrate::mirror::{Monitor, Options, Report, Seal, Stop, read_header};
use crate::tools::offline::staging;
use crate::tools::offline::target::Target;
use crate::transport::net::url::Url;

const CHECK_INTERVAL: Duration = Duration::from_mins(5);
/// For a request that needs a quorum, which the old store loses at any moment after the decision.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// The file by which `move cutover` asks the mirror to end, and the one that the mirror locks.
fn request_and_lock() -> [std::path::PathBuf; 2] {
    ["cutover-requested", "lock"].map(|name| Path::new(STATE).join(name))
}

pub(super) fn lock() -> Result<std::fs::File> {
    let lock = std::fs::File::create(&request_and_lock()[1])?;
    ensure!(
        lock.try_lock().is_ok(),
        "another `ballast move` runs on this machine"
    );
    Ok(lock)
}

/// Keeps the copy current until `move cutover` takes it over.
pub(super) async fn mirror(machine: &Machine, monitor: &Monitor) -> Result<String> {
    ensure!(
        !machine.record.is_decided && switched(machine)?.is_none(),
        "the move is decided: run `ballast move cutover` again"
    );
    let ([request, _], _lock) = (request_and_lock(), lock()?);
    staging::remove(&request)?;
    let (endpoints, target) = (machine.endpoints([machine.own()])?, target(machine)?);
    let follow = async {
        match machine.record.to {
            Store::Ballast => {
                inward(&endpoints, monitor)
                    .run(&target.data_dir, CHECK_INTERVAL)
                    .await
            }
            Store::Etcd => way_back(machine, &endpoints, &target, monitor).run().await,
        }
    };
    let requested = async {
        monitor.say("this machine mirrors the store: copying");
        while !monitor.is_shadowing() {
            sleep(POLL_INTERVAL).await;
        }
        monitor.say("ready: once every machine is, run `ballast move cutover` on this one");
        while !request.exists() {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        report = Box::pin(follow) => bail!("the mirror was stopped\n{}", report?),
        () = requested => Ok("`ballast move cutover` has taken over\n".to_owned()),
    }
}

pub(crate) async fn cut_over(timeout: Duration, monitor: &Monitor) -> Result<String> {
    let machine = Machine::load()?;
    let mut machine = machine.context("run `ballast move prepare` on each machine first")?;
    let (to, first) = (machine.record.to, machine.first().name.clone());
    ensure!(
        machine.is_first(),
        "run this on {first}, which mirrors the store"
    );
    if machine.record.is_done {
        return Ok(format!("the store is {} already\n", to.name()));
    }
    signals::survive_hangup()?;
    let is_decided = machine.record.is_decided || switched(&machine)?.is_some();
    if !is_decided {
        check(&machine).await?;
    }
    let _lock = take_over().await?;
    if !is_decided {
        Box::pin(seal(&machine, timeout, monitor)).await?;
    }
    let stop = signals::stop_signal()?;
    tokio::select! {
        done = Box::pin(go_forward(&mut machine, monitor)) => done?,
        () = stop => bail!("interrupted after the decision: run `ballast move cutover` again"),
    }
    let others = match machine.record.members.len() {
        1 => "",
        _ => "; until a second machine has joined, new writes are on one disk",
    };
    Ok(format!("the store is {} now{others}\n", to.name()))
}

async fn check(machine: &Machine) -> Result<()> {
    let (record, command) = (&machine.record, machine.record.to.command());
    let own = machine.endpoints([machine.own()])?.connect_from(0).await?;
    ensure!(
        Manifest::read(Path::new(MANIFEST))? == record.old
            && Peer::all_of(survey::members(&own).await?)? == record.members,
        "the manifest or the members have changed: run {command} on each machine again"
    );
    let others = &record.members[1..];
    let leases = own
        .leases(others.iter().map(|it| it.lease(record.to)))
        .await?;
    // Under the fence of an interrupted attempt no lease can be granted, and none expires.
    for (peer, lease) in others.iter().zip(leases) {
        ensure!(
            lease.ttl > 0,
            "{} is not waiting: run {command} there",
            peer.name
        );
    }
    let report = Report::find(&machine.work_dir());
    (report.and_then(|it| it.verdict())).with_context(|| format!("{command} is not ready here"))
}

/// Ends the mirror of `move prepare`, and returns the lock that it held.
async fn take_over() -> Result<std::fs::File> {
    const PATIENCE: Duration = Duration::from_mins(5);
    let [request, lock] = request_and_lock();
    let lock = std::fs::File::create(lock)?;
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

/// Completes the copy, which is the decision. After a failure the old store accepts writes.
async fn seal(machine: &Machine, timeout: Duration, monitor: &Monitor) -> Result<()> {
    let (endpoints, target) = (
        machine.endpoints(&machine.record.members)?,
        target(machine)?,
    );
    let (survey, target_id) = (Survey::take(&endpoints).await, machine.own().id);
    let leads = |it: &survey::Answer<'_>| it.status.leader == it.id && it.id != target_id;
    if let Some(leader) = survey.answers().find(leads) {
        let request = MoveLeaderRequest { target_id };
        let call = async |channel| MaintenanceClient::new(channel).move_leader(request).await;
        let moved = leader.connection.call(call).await;
        moved.context("make this machine's member the leader")?;
    }
    let options = Options {
        timeout,
        stop: Stop::ByCaller,
        stopped: Vec::new(),
        quota_bytes: machine.quota_bytes(),
        once: false,
    };
    monitor.say("comparing the copy; writes pause from the second comparison on");
    match machine.record.to {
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
    }
    .map(drop)
}

async fn go_forward(machine: &mut Machine, monitor: &Monitor) -> Result<()> {
    if !machine.record.is_decided {
        let seal = switched(machine)?.context("the copy has no seal")?;
        let own = machine.endpoints([machine.own()])?;
        // Its data replaces the copy if the fence does not hold.
        let has_seal = async || {
            let status = survey::status(&own.connect_from(0).await?).await?;
            ensure!(status.raft_applied_index >= seal.index, "it is behind");
            Ok(())
        };
        persist("see the fence on this machine's member", monitor, has_seal).await;
        (machine.record.seal, machine.record.is_decided) = (Some(seal), true);
        machine.save()?;
    }
    let seal = machine
        .record
        .seal
        .clone()
        .context("the record has no seal")?;
    let aside = machine.record.data_dir.join(EXCHANGED);
    if aside.exists() && !machine.member_dir().exists() {
        staging::rename(&aside, &machine.member_dir())?;
    }
    if machine.holds_old_data() {
        // A single member has a quorum by itself, so it may have been disarmed since the last run.
        let own = machine.endpoints([machine.own()])?;
        if !machine.record.is_confirmed || Survey::take(&own).await.check(&seal).is_err() {
            monitor.say(&format!(
                "the move is decided at revision {}",
                seal.revision
            ));
            machine.record.is_confirmed = await_others(machine, &seal, monitor).await?;
            machine.save()?;
        }
        switch(machine, monitor).await?;
    }
    let (record, replaced) = (&machine.record, machine.work_dir().join("member"));
    machine.start_new_member(&[format!("{}={}", record.name, machine.own().raft_url)])?;
    if record.to.other().owns(&replaced) {
        machine.keep_old_data(&replaced)?;
    }
    staging::remove(&machine.work_dir())?;

    let own = machine.endpoints([machine.own()])?;
    let serves = async || {
        let header = read_header(&own.connect_from(0).await?, 0).await?;
        ensure!(
            header.cluster_id != record.cluster_id,
            "the old member still runs"
        );
        Ok(())
    };
    persist("see the new member serve", monitor, serves).await;
    match record.to {
        Store::Ballast => way_back_pod(machine)?.write(Path::new(WAY_BACK_POD))?,
        Store::Etcd => staging::remove(Path::new(WAY_BACK_POD))?,
    }
    // Without that, the next `kubeadm upgrade` would bring the old image back.
    let configure = async || {
        let api = Api::open()?;
        api.set_image_fields(&record.new_image_fields).await?;
        api.refresh_pod(&record.name).await
    };
    persist("update kubeadm's configuration", monitor, configure).await;
    machine.record.is_done = true;
    machine.save()
}

/// Tells the other machines, and waits until their members are silent. Returns whether this
/// machine's member then shows that nothing was written since the seal.
async fn await_others(machine: &Machine, seal: &Seal, monitor: &Monitor) -> Result<bool> {
    let endpoints = machine.endpoints(&machine.record.members)?;
    let (mut survey, mut said) = (Survey::take(&endpoints).await, String::new());
    loop {
        let own = survey.answers().find(|it| it.id == machine.own().id);
        let mut running: Vec<_> = survey.running(seal).into_iter().map(Url::as_str).collect();
        running.retain(|url| *url != machine.own().client_url);
        let is_told =
            |it: &survey::Answer<'_>| write_block::alarms_in(it.status).any(|id| id == DECIDED);
        if running.is_empty() {
            // That status is as old as the others' silence, and a newer one has their last write.
            survey.repeat().await;
            let answers = survey.answers().any(|it| it.id == machine.own().id);
            return Ok(answers && survey.check(seal).is_ok());
        }
        // Only through its own member, which thereby has all that came before.
        if let Some(teller) = own
            .as_ref()
            .filter(|it| it.cluster_id == seal.cluster_id && !is_told(it))
        {
            // It is tried again for as long as it does not show.
            let _ = timeout(
                QUORUM_TIMEOUT,
                WriteBlock::new(teller.connection, DECIDED).raise(),
            )
            .await;
        }
        let (running, command) = (running.join(", "), machine.record.to.command());
        let line = match own {
            Some(_) => format!("waiting for {command} on other machines to stop {running}"),
            None => "waiting for this machine's old member to answer".to_owned(),
        };
        if line != said {
            monitor.say(&line);
            said = line;
        }
        sleep(POLL_INTERVAL).await;
        survey.repeat().await;
    }
}

/// Stops the old member, and puts the new data in place of its own.
async fn switch(machine: &Machine, monitor: &Monitor) -> Result<()> {
    let (record, target) = (&machine.record, target(machine)?);
    let _lock = if record.is_confirmed {
        // The exchange is quicker than the new container. One that won would refuse the old data.
        machine.start_new_member(&[format!("{}={}", record.name, machine.own().raft_url)])?;
        machine.lock_old_data().await?
    } else {
        monitor.say("the old store may have accepted writes since: copying its stopped member");
        staging::remove(Path::new(MANIFEST))?;
        let lock = machine.lock_old_data().await?;
        staging::remove(&target.data_dir)?;
        let copied = match record.to {
            Store::Ballast => import(&record.data_dir, None, RestoreOptions::default(), &target)?,
            Store::Etcd => export(&record.data_dir, None, &target)?,
        };
        monitor.say(copied.lines().last().unwrap_or_default());
        lock
    };
    staging::exchange(&target.data_dir.join("member"), &machine.member_dir())
}

fn switched(machine: &Machine) -> Result<Option<Seal>> {
    match machine.record.to {
        Store::Ballast => inward::switched(&machine.work_dir()),
        Store::Etcd => back::switched(&machine.work_dir()),
    }
}

fn target(machine: &Machine) -> Result<Target> {
    let own = machine.own();
    let url = Url::parse(&own.raft_url).map_err(anyhow::Error::msg)?;
    let listed = BTreeMap::from([(own.name.clone(), vec![url])]);
    let members = cluster::founders(&listed, INITIAL_CLUSTER_TOKEN.default);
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

/// The static pod that keeps a directory for etcd current, for a day when Ballast does not start.
fn way_back_pod(machine: &Machine) -> Result<Manifest> {
    let (record, own) = (&machine.record, machine.own());
    let urls: Vec<_> = record
        .members
        .iter()
        .map(|it| it.client_url.as_str())
        .collect();
    let command = [
        "ballast mirror back --credentials-dir=/pki --listen=127.0.0.1:2383".to_owned(),
        format!("--endpoints={} --data-dir={STANDBY}", urls.join(",")),
        format!(
            "--name={0} --initial-cluster={0}={1}",
            own.name, own.raft_url
        ),
        format!("--initial-advertise-peer-urls={}", own.raft_url),
        format!("--quota-backend-bytes={}", machine.quota_bytes()),
    ];
    let mut volumes = vec![
        json!({"name": "standby", "hostPath": {"path": STANDBY, "type": "DirectoryOrCreate"}}),
    ];
    let mut mounts = vec![json!({"name": "standby", "mountPath": STANDBY})];
    // Single files, because their folder also holds the authority's key.
    for (file, path) in ["ca.crt", "tls.crt", "tls.key"]
        .iter()
        .zip(machine::client_files(&record.old)?)
    {
        let name = file.replace('.', "-");
        volumes.push(json!({"name": name, "hostPath": {"path": path, "type": "File"}}));
        mounts.push(json!({"name": name, "mountPath": format!("/pki/{file}"), "readOnly": true}));
    }
    let container = json!({
        "name": "way-back",
        "image": record.new.image(),
        "imagePullPolicy": "IfNotPresent",
        "command": command.iter().flat_map(|it| it.split(' ')).collect::<Vec<_>>(),
        "readinessProbe": {"httpGet": {"host": "127.0.0.1", "port": 2383, "path": "/health"}},
        "resources": {"requests": {"cpu": "25m", "memory": "64Mi"}},
        "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true},
        "volumeMounts": mounts,
    });
    Ok(Manifest(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "ballast-way-back", "namespace": "kube-system"},
        "spec": {
            "hostNetwork": true,
            "priorityClassName": "system-node-critical",
            "containers": [container],
            "volumes": volumes,
        },
    })))
}
