//! Runs the drill for NOSPACE of docs/operate/space.md as it is written, and checks its claims.

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::markdown;

use super::data::range;
use super::store::Store;
use super::tenants::put;
use super::terminal::{self, Printed};
use super::world::{list, text, until};

const PAGE: &str = include_str!("../../../../docs/operate/space.md");
const REFUSAL: &str = "database space exceeded";

pub(crate) fn follow(scenario: &Store<'_>) -> Result<()> {
    // The page creates its own namespace.
    let store = &Store::new(scenario.world, "nospace-drill", "scratch");
    let result = follow_steps(store).with_context(|| store.describe());
    result.and(store.clean_up())
}

fn follow_steps(store: &Store<'_>) -> Result<()> {
    run(store, "create namespace")?;
    let containers = store.containers()?;

    run(store, "/dev/urandom")?.says(promised(REFUSAL)?)?;
    find_cause(store)?;
    make_room(store)?;
    ensure!(store.containers()? == containers, "the member restarted");

    delete_store(store)
}

fn find_cause(store: &Store<'_>) -> Result<()> {
    let printed = run(store, "ballast top scratch")?;
    printed.says(promised("the store refuses writes (NOSPACE)")?)?;
    let mut table = (printed.stdout.lines()).skip_while(|line| !line.contains("LIVE"));
    let first_row = table.nth(1).unwrap_or_default();
    ensure!(
        first_row.ends_with(promised("/drill/filler/")?),
        printed.all
    );

    // A compaction is the operator's last means, and the alarm outlasts it.
    store.wait_status("the operator compacts", |status| {
        status["compactedRevision"].is_number() && list(&status["operations"]).is_empty()
    })?;
    let channel = store.connect()?;
    let refusal = put(store, &channel, "/drill/small").err();
    let refusal = refusal.context("a small write was accepted")?;
    ensure!(refusal.message().contains(REFUSAL), refusal);
    ensure!(range(store, channel, "/drill/filler", 0)?.count > 0);
    Ok(())
}

fn make_room(store: &Store<'_>) -> Result<()> {
    let full = store.status()?;
    let printed = run(store, "etcdctl del")?;
    ensure!(
        printed.stdout.lines().last() == Some(promised("OK")?),
        printed.all
    );

    store.wait_status("a compacted, smaller database without an alarm", |status| {
        status["compactedRevision"].as_i64() > full["compactedRevision"].as_i64()
            && status["sizes"]["dbSize"].as_i64() < full["sizes"]["dbSize"].as_i64()
            && list(&status["alarms"]).is_empty()
    })?;
    Ok(())
}

fn delete_store(store: &Store<'_>) -> Result<()> {
    run(store, "delete namespace")?;

    until("the volume is deleted", || {
        for volume in list(&store.world.get("/api/v1/persistentvolumes")?["items"]) {
            ensure!(text(&volume["spec"]["claimRef"]["namespace"]) != store.namespace);
        }
        Ok(())
    })
}

/// Runs the page's block of commands that contains `part`.
fn run(store: &Store<'_>, part: &str) -> Result<Printed> {
    terminal::run(store, markdown::commands(PAGE, part)?)?.succeeded()
}

/// Returns `output`, if the page quotes it.
fn promised(output: &str) -> Result<&str> {
    ensure!(
        PAGE.contains(&format!("`{output}`")),
        "the page does not quote {output:?}"
    );
    Ok(output)
}
