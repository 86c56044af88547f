//! Refuses, interrupts and resumes cut-overs that wait for the source's stop.

use std::process::Command;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::checks::crash_rounds::hash;
use ballast_e2e::host::command::stdout;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer, free_port};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::compressed::Sample;
use ballast_testkit::http;
use ballast_testkit::process::ServerProcess;
use rustix::process::Signal;
use serde_json::Value;

use super::support::{
    ROOT, STOP_NOW, ballast, creating, ctl, enable_auth, endpoints, fails, new_member, start_mirror,
};

async fn three_members() -> Result<Vec<StoreServer>> {
    let configs = ["a", "b", "c"].map(MemberConfig::on_loopback);
    let all = configs.each_ref().map(MemberConfig::initial).join(",");
    let mut members = Vec::new();
    for mut config in configs {
        config.initial_cluster = Some(all.clone());
        members.push(StoreServer::prepare_at(
            &Program::etcd()?,
            &["--bcrypt-cost=4"],
            config,
        )?);
    }
    start_all(&mut members).await?;
    Ok(members)
}

async fn start_all(members: &mut [StoreServer]) -> Result<()> {
    members.iter_mut().try_for_each(StoreServer::spawn)?;
    for member in members {
        member.wait_ready(TIMEOUT).await?;
    }
    Ok(())
}

fn cutover(ours: &StoreServer, source: &[StoreServer], flags: &str) -> Command {
    let urls: Vec<_> = source.iter().map(StoreServer::endpoint).collect();
    let urls = urls.join(",");
    creating(
        ours,
        &format!("mirror cutover --await-stop --endpoints={urls} {flags}"),
    )
}

async fn fenced(command: &mut Command) -> Result<ServerProcess> {
    let mut process = ServerProcess::spawn(command)?;
    process.wait_for_log(STOP_NOW).await?;
    Ok(process)
}

async fn ends_with(process: &mut ServerProcess, code: i32, text: &str) -> Result<()> {
    let status = process.wait_exit(TIMEOUT).await?;
    ensure!(
        status.code() == Some(code) && process.log().contains(text),
        "{status}: {}",
        process.log()
    );
    Ok(())
}

/// Waits until the mirror at `address` reports this phase, and returns its problem.
async fn phase(address: &str, wanted: &str) -> Result<String> {
    let state = || async {
        let state: Value =
            serde_json::from_str(&http::get(&format!("http://{address}/state")).await?.1)?;
        ensure!(state["phase"] == wanted, "{state}");
        Ok(Some(state["problem"].to_string()))
    };
    wait_for(wanted, TIMEOUT, state).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_that_cannot_succeed_is_refused_before_its_fence() -> Result<()> {
    let (mut etcd, ours) = (three_members().await?, new_member()?);
    ctl(&etcd[0], "", &format!("put key {}", "v".repeat(1000)))?;
    enable_auth(&etcd[0])?;
    let listen = format!("127.0.0.1:{}", free_port());
    let mut mirror = start_mirror(&etcd[0], &ours, &format!("{ROOT} --listen={listen}")).await?;
    phase(&listen, "Shadowing").await?;
    let metrics = http::get(&format!("http://{listen}/metrics")).await?.1;
    for series in [
        "healthy 1",
        "checks_total 1",
        "mismatches_total 0",
        "lag_revisions 0",
    ] {
        assert!(
            metrics.contains(&format!("\nballast_mirror_{series}\n")),
            "{metrics}"
        );
    }
    let plan = stdout(&mut cutover(&ours, &etcd, &format!("{ROOT} --dry-run")))?;
    for part in [
        "version 3.7",
        "c at http",
        "alarms:",
        "quota:",
        "free disk:",
        "fsync:",
        "comparison:",
    ] {
        assert!(plan.contains(part), "{plan}");
    }
    mirror.kill()?;

    etcd.push(StoreServer::start(&Program::etcd()?, &[]).await?);
    let small = format!("{ROOT} --quota-backend-bytes=1000");
    for (source, flags, refusal) in [
        (&etcd[..2], ROOT, "no endpoint leads to the source's c"),
        (&etcd[..], ROOT, "this is a mirror of cluster"),
        (&etcd[..3], "--user=app:first", "a user with the root role"),
        (&etcd[..3], &small, "leaves no room in a quota"),
        (
            &etcd[..3],
            &format!("{ROOT} --stopped=d"),
            "no member \"d\"",
        ),
    ] {
        fails(&mut cutover(&ours, source, flags), refusal)?;
        fails(cutover(&ours, source, flags).arg("--dry-run"), refusal)?;
    }
    etcd.truncate(3);
    etcd[2].stop().await?;
    fails(
        &mut cutover(&ours, &etcd, ROOT),
        "no endpoint leads to the source's c",
    )?;
    assert!(!etcd[0].log().contains("CORRUPT"));

    let mut waiting = fenced(&mut cutover(&ours, &etcd, &format!("{ROOT} --stopped=c"))).await?;
    etcd[..2].iter_mut().try_for_each(StoreServer::kill)?;
    ends_with(&mut waiting, 0, "the source has stopped").await
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_interrupts_a_cutover_a_rerun_ends_with_one_store_and_every_write() -> Result<()> {
    let (mut etcd, mut ours) = (three_members().await?, new_member()?);
    start_mirror(&etcd[0], &ours, "").await?.kill()?;
    let write = |etcd: &[StoreServer]| ctl(&etcd[0], "", "put key value");
    let disarmed = "its alarm on the source is disarmed";

    let mut waiting = fenced(&mut cutover(&ours, &etcd, "")).await?;
    assert!(write(&etcd).is_err());
    waiting.signal(Signal::INT)?;
    ends_with(&mut waiting, 1, disarmed).await?;
    write(&etcd)?;

    waiting = fenced(&mut cutover(&ours, &etcd, "")).await?;
    ctl(&etcd[1], "", "alarm disarm; put key value")?;
    ends_with(&mut waiting, 1, "was disarmed during the cut-over").await?;

    // The mirror lifts the fence that a killed cut-over has left.
    fenced(&mut cutover(&ours, &etcd, "")).await?.kill()?;
    start_mirror(&etcd[0], &ours, "").await?.kill()?;
    write(&etcd)?;

    // A member that hangs has not stopped.
    waiting = fenced(&mut cutover(&ours, &etcd, "--timeout=8s")).await?;
    etcd[0].pause()?;
    etcd[1..].iter_mut().try_for_each(StoreServer::kill)?;
    ends_with(&mut waiting, 1, "may still refuse writes").await?;
    etcd[0].kill()?;

    // Nobody sees the alarm go, and the source accept one more write.
    start_all(&mut etcd).await?;
    ctl(&etcd[0], "", "alarm disarm; put key last")?;
    let expected = hash(&etcd[0].client()?, 0).await?;
    etcd.iter_mut().try_for_each(StoreServer::kill)?;
    fails(
        &mut cutover(&ours, &etcd, ""),
        "stopped while no cut-over watched",
    )?;
    assert!(ours.restart().await.is_err());

    start_all(&mut etcd).await?;
    fenced(&mut cutover(&ours, &etcd, "")).await?.kill()?;
    etcd.iter_mut().try_for_each(StoreServer::kill)?;
    stdout(&mut cutover(&ours, &etcd, "--stopped=a,b,c"))?;
    assert!(stdout(&mut cutover(&ours, &etcd, ""))?.contains("was cut over at revision 5"));
    start_all(&mut etcd).await?;
    fails(&mut cutover(&ours, &etcd, ""), "still answers")?;
    etcd.iter_mut().try_for_each(StoreServer::kill)?;
    ours.restart().await?;
    assert_eq!(hash(&ours.client()?, 0).await?, expected);

    let listen = format!("127.0.0.1:{}", free_port());
    let report = stdout(ballast("mirror report --json --data-dir").arg(ours.data_dir()))?;
    let id = serde_json::from_str::<Value>(&report)?["source_cluster_id"].take();
    let watch = format!(
        "mirror watch --listen={listen} {} --source-cluster-id",
        endpoints(&etcd[0])
    );
    start_all(&mut etcd).await?;
    let mut watch = ServerProcess::spawn(ballast(&watch).args(id.as_str()))?;
    watch.wait_for_log("the old store answers").await?;
    assert!(write(&etcd).is_err());
    Ok(())
}

/// Stores a value that Kubernetes' library has compressed.
async fn put_sample(server: &StoreServer, key: &str, name: &str) -> Result<()> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: Sample::named(name).stored.clone().into(),
        ..PutRequest::default()
    };
    server.client()?.kv.put(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operators_pod_copies_no_source_that_may_be_its_own() -> Result<()> {
    let etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    let key = "/registry/ballast.dev/storeclusters/ns/prod";
    put_sample(&etcd, key, "algorithm-2").await?;

    let (ours, listen) = (new_member()?, format!("127.0.0.1:{}", free_port()));
    let flags = format!("{} --owner=ns/prod/new --listen={listen}", endpoints(&etcd));
    let mut command = ballast(&format!("mirror run {flags}"));
    command
        .arg("--result-file")
        .arg(etcd.folder().join("result"));
    command.arg("--data-dir").arg(ours.data_dir());
    let _process = ServerProcess::spawn(&mut command)?;

    let refusal = phase(&listen, "Failed").await?;
    let is_named = refusal.contains(key) && refusal.contains("algorithm 2");
    assert!(is_named, "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operators_pod_fences_once_and_copies_no_abandoned_source_or_its_own() -> Result<()> {
    let mut etcd = [StoreServer::start(&Program::etcd()?, &[]).await?];
    let (listen, result) = (
        format!("127.0.0.1:{}", free_port()),
        etcd[0].folder().join("result"),
    );
    let pod = |uid| {
        format!(
            "--owner=ns/prod/{uid} --listen={listen} --result-file={}",
            result.display()
        )
    };
    let source = endpoints(&etcd[0]);
    let run = |ours: &StoreServer, uid| {
        let mut command = ballast(&format!("mirror run {source} {} --data-dir", pod(uid)));
        ServerProcess::spawn(command.arg(ours.data_dir()))
    };
    // The history holds a deletion too, which the guard must not take for an unreadable value.
    let key = "/tenant/ballast.dev/storeclusters/ns/prod";
    put_sample(&etcd[0], key, "cluster").await?;
    ctl(&etcd[0], "", &format!("del {key}"))?;
    put_sample(&etcd[0], key, "cluster").await?;
    let (ours, other) = (new_member()?, new_member()?);
    let mut process = run(&other, "uid-of-storecluster-prod")?;
    let refusal = phase(&listen, "Failed").await?;
    assert!(refusal.contains("stores this StoreCluster"), "{refusal}");
    process.kill()?;

    let mut process = run(&ours, "new")?;
    process.wait_for_log("the mirror equals its source").await?;
    process.signal(Signal::TERM)?;
    ends_with(&mut process, 1, "stopped before a cut-over").await?;
    fenced(&mut cutover(&ours, &etcd, &pod("new")))
        .await?
        .kill()?;
    let mut process = run(&other, "second")?;
    assert!(
        phase(&listen, "Failed")
            .await?
            .contains("another cut-over has fenced")
    );
    process.kill()?;
    // The kubelet restarts the container, as often as it ends.
    for _ in 0..2 {
        let mut process = ServerProcess::spawn(&mut cutover(&ours, &etcd, &pod("new")))?;
        process.wait_for_log("the mirror has failed").await?;
        ctl(&etcd[0], "", "put key value")?;
        process.kill()?;
    }

    let mut process = run(&ours, "new")?;
    process.wait_for_log("the mirror equals its source").await?;
    process.kill()?;
    let mut process = fenced(&mut cutover(&ours, &etcd, &pod("new"))).await?;
    phase(&listen, "Fenced").await?;
    etcd[0].kill()?;
    ends_with(&mut process, 0, "").await?;
    // An abort that comes after the decision goes forward too.
    std::fs::remove_file(&result)?;
    ends_with(&mut run(&ours, "new")?, 0, "").await?;
    let state: Value = serde_json::from_slice(&std::fs::read(&result)?)?;
    assert_eq!(
        (&state["phase"], &state["revision"]),
        (&"Switched".into(), &6.into())
    );
    Ok(())
}
