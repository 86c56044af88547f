//! Checks that members wait for host names in peer URLs that resolve only later.
//!
//! This covers initial members, a joining member, and the members that it joins. The members see a
//! hosts file that the test controls. etcd gives up after 30 s, so this does not run on etcd.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::servers::members::{Hosts, Members, Setup};
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::wait::wait_for;
use tokio::time::timeout;

/// How long names stay unresolvable. Meanwhile no leader may be elected and no member may exit.
const UNRESOLVED_TIME: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(30);
/// After this time a write is retried through the next member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..pb::PutRequest::default()
    }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        ..pb::RangeRequest::default()
    }
}

/// The last lines of each member's log.
fn log_tails(members: &Members) -> String {
    let tail = |index: usize| members.all[index].server.log_tail();
    members
        .present()
        .into_iter()
        .map(tail)
        .collect::<Vec<_>>()
        .join("\n")
}

async fn all_run_and_none_serves(members: &mut Members) -> Result<()> {
    tokio::time::sleep(UNRESOLVED_TIME).await;
    for index in members.present() {
        let status = members.status(index).await;
        ensure!(
            !status.as_ref().is_ok_and(|status| status.leader != 0),
            "member {index} has a leader: {status:?}"
        );
        let server = &mut members.all[index].server;
        ensure!(
            server.alive()?,
            "member {index} exited:\n{}",
            server.log_tail()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_wait_for_names_that_resolve_late() -> Result<()> {
    let hosts = Arc::new(Hosts::new()?);
    let mut setup = Setup::new(Program::under_test()?, &[]);
    setup.hosts = Some(Arc::clone(&hosts));
    let mut members = Members::prepare(setup, 3)?;
    for member in &mut members.all {
        member.server.spawn()?;
    }
    all_run_and_none_serves(&mut members).await?;
    // Two resolvable names make a quorum. The third member can reach the others and may become the
    // leader, to which they cannot forward writes, so every member is tried.
    hosts.set_resolvable(&[1, 2])?;
    wait_for("a write succeeds", TIMEOUT, || async {
        let mut last = None;
        for mut client in members.clients()? {
            match timeout(ATTEMPT_TIMEOUT, client.kv.put(put("two"))).await {
                Ok(Ok(_)) => return Ok(Some(())),
                Ok(Err(status)) => last = Some(status),
                Err(_) => {}
            }
        }
        last.map_or(Ok(None), |status| Err(status.into()))
    })
    .await
    .with_context(|| log_tails(&members))?;
    hosts.set_resolvable(&[1, 2, 3])?;
    members.wait_healthy(TIMEOUT).await?;
    for client in members.clients()? {
        let read = client.kv.clone().range(get("two")).await?.into_inner();
        ensure!(read.count == 1);
    }

    // A joining member receives the log or a snapshot once the others can resolve its name.
    let joining = members.add(true).await?;
    tokio::time::sleep(UNRESOLVED_TIME).await;
    ensure!(members.all[joining].server.alive()?);
    let text = members.all[joining].server.log();
    hosts.set_resolvable(&[1, 2, 3, 4])?;
    members.promote(joining).await.with_context(|| text)?;
    members.wait_healthy(TIMEOUT).await?;
    members.client(joining)?.kv.put(put("four")).await?;

    // Restart all members, with no name resolvable at first.
    for member in &mut members.all {
        member.kill()?;
    }
    hosts.set_resolvable(&[])?;
    for member in &mut members.all {
        member.server.spawn()?;
    }
    all_run_and_none_serves(&mut members).await?;
    hosts.set_resolvable(&[1, 2, 3, 4])?;
    members.wait_healthy(TIMEOUT).await?;
    let mut client = members.client(0)?;
    let read = client.kv.range(get("four")).await?.into_inner();
    ensure!(read.count == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_joins_waits_for_the_names_of_the_others() -> Result<()> {
    let hosts = Arc::new(Hosts::new()?);
    hosts.set_resolvable(&[1])?;
    let mut setup = Setup::new(Program::under_test()?, &[]);
    setup.hosts = Some(Arc::clone(&hosts));
    let mut members = Members::start(setup, 1).await?;
    let joining = members.add_unstarted(true).await?;
    hosts.set_resolvable(&[])?;
    members.all[joining].server.spawn()?;
    let server = &mut members.all[joining].server;
    let line = "failed to reach any member of the cluster to join";
    wait_for(line, TIMEOUT, || async {
        Ok(server.log().contains(line).then_some(()))
    })
    .await
    .with_context(|| server.log_tail())?;
    tokio::time::sleep(UNRESOLVED_TIME).await;
    ensure!(server.alive()?, "the member exited:\n{}", server.log_tail());
    hosts.set_resolvable(&[1, 2])?;
    members.promote(joining).await?;
    members.wait_healthy(TIMEOUT).await
}
