//! Members below the floor are refused, and their stores come up once all members have stopped.

use anyhow::{Result, ensure};
use ballast_e2e::servers::released::{self, OLDEST, WITHOUT_ORIGINS};
use ballast_e2e::servers::store_server::Program;
use ballast_testkit::process::READY;
use serde_json::json;

use super::{Mixed, SHORT_LOG};

const REFUSED: &str = "refused a peer whose release is too old";
const WAY_UP: &str = "stop all members, and start each with";
const FORCE: &str = "--force-new-cluster";

impl Mixed {
    /// Stops all members, and starts each with this program on its data.
    async fn jump_to(&mut self, program: &Program) -> Result<()> {
        for member in &mut self.members {
            member.stop().await?;
            member.set_program(program);
        }
        for member in &mut self.members {
            member.spawn()?;
        }
        self.wait_until_equal().await
    }

    async fn count_members(&self, index: usize) -> Result<usize> {
        let request = json!({"linearizable": true});
        let listed = self.call(index, "Cluster/MemberList", request).await?;
        Ok(listed["members"].as_array().map_or(0, Vec::len))
    }
}

#[tokio::test]
async fn a_store_of_the_oldest_release_comes_up_whole_after_all_members_have_stopped() -> Result<()>
{
    let (oldest, tree) = (released::server(OLDEST)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&oldest, &oldest, &oldest], &SHORT_LOG).await?;
    cluster.write(0).await?;
    let all = json!({"key": "\0", "range_end": "\0"});
    let before = cluster.call(0, "KV/Range", all.clone()).await?;

    cluster.jump_to(&tree).await?;
    let after = cluster.call(1, "KV/Range", all).await?;
    ensure!(after["kvs"] == before["kvs"], "{before} became {after}");

    cluster.catch_up_by_snapshot(0, 2).await?;
    cluster.enable_auth().await?;
    cluster.assert_enforces_auth(2).await
}

#[tokio::test]
async fn a_flag_that_release_0_4_0_has_left_over_does_not_split_the_store() -> Result<()> {
    let (old, tree) = (released::server(WITHOUT_ORIGINS)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&old], &[]).await?;
    cluster.write(0).await?;
    cluster.members[0].stop().await?;
    cluster.members[0].set_flags(&[FORCE]);
    cluster.members[0].spawn()?;

    for _ in 0..2 {
        let (index, id) = cluster.add_learner(&old).await?;
        cluster.wait_for_log(index, READY, 1).await?;
        let promote = json!({"ID": id});
        cluster.call(0, "Cluster/MemberPromote", promote).await?;
    }
    cluster.write(1).await?;

    // The flag acts neither at the first start of this release, nor at the second.
    for _ in 0..2 {
        cluster.jump_to(&tree).await?;
        cluster.write(2).await?;
        for index in 0..3 {
            ensure!(cluster.count_members(index).await? == 3);
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_member_beside_older_peers_names_the_way_up_and_joins_once_they_are_upgraded()
-> Result<()> {
    let tree = Program::under_test()?;
    for commit in [OLDEST, WITHOUT_ORIGINS] {
        let old = released::server(commit)?;
        let mut cluster = Mixed::start(&[&old, &old, &old], &[]).await?;
        cluster.make_leader(0).await?;

        cluster.restart_as(2, &tree)?;
        cluster.wait_for_log(2, REFUSED, 2).await?;
        cluster.wait_for_log(2, WAY_UP, 1).await?;

        // The older majority goes on, and none of its writes reaches the upgraded member.
        cluster.write(0).await?;
        let applied = async |index| {
            let status = cluster.call(index, "Maintenance/Status", json!({})).await?;
            super::number(&status["raftAppliedIndex"])
        };
        let has_served = cluster.members[2].latest_log().contains(READY);
        ensure!(!has_served || applied(2).await? < applied(0).await?);

        for index in [0, 1] {
            cluster.restart_as(index, &tree)?;
        }
        cluster.wait_until_equal().await?;
        cluster.call(2, "KV/Put", json!({"key": "after"})).await?;
    }
    Ok(())
}

/// The oldest release cannot enforce authentication, so it must never serve such a store's keys.
#[tokio::test]
async fn a_learner_of_the_oldest_release_is_refused_until_it_is_upgraded() -> Result<()> {
    // The build comes first, because it may outlast the token.
    let (oldest, tree) = (released::server(OLDEST)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&tree], &[]).await?;
    cluster.write(0).await?;
    cluster.enable_auth().await?;

    let (index, _) = cluster.add_learner(&oldest).await?;
    cluster.wait_for_log(0, REFUSED, 1).await?;
    cluster.write(0).await?;
    cluster.assert_never_served(index);

    cluster.restart_as(index, &tree)?;
    cluster.wait_for_log(index, READY, 1).await
}
