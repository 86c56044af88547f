//! Sets volumes back to earlier copies, and follows each way out that the plugin prints.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::archive::{archived, expect_value};
use super::data::{range, volume_path};
use super::store::Store;
use super::world::{is, list, text, until};

const LOST: &str = "written before the volumes were set back";
const SINCE: &str = "written since";

pub(crate) fn keep_outvoted(store: &Store<'_>) -> Result<()> {
    let seen = outvote_third_member(store)?;
    follow(store, "First save each side", "")?;
    follow(
        store,
        "To keep the outvoted member store-2 (revision",
        " --yes",
    )?;
    expect_whole(store, LOST, seen)
}

pub(crate) fn keep_majority(store: &Store<'_>) -> Result<()> {
    let seen = outvote_third_member(store)?;
    follow(store, "To keep the majority", " --yes")?;
    expect_whole(store, SINCE, seen)
}

pub(crate) fn get_back(store: &Store<'_>) -> Result<()> {
    let seen = set_all_back(store)?;
    let status = store.status()?;
    let mut quoted = text(&status["message"]).split('`');
    let first = quoted.find_map(|part| part.strip_prefix("kubectl ballast "));

    store.plugin(&format!("{} --yes", first.context("no advice")?))?;
    expect_whole(store, LOST, seen)
}

pub(crate) fn accept_loss(store: &Store<'_>) -> Result<()> {
    let seen = set_all_back(store)?;

    store.wait_status("the store serves no keys", |status| !is(status, "Ready"))?;

    // The advice is to save the store first, which needs no ready pod.
    store.plugin("backup store --timeout=5m")?;
    go_on_below(store)?;
    while revision(store)? <= seen {
        archived(store, SINCE)?;
    }
    expect_whole(store, SINCE, seen)
}

/// Accepts the loss without a restart, so that the store takes writes again.
fn go_on_below(store: &Store<'_>) -> Result<()> {
    store.plugin("accept-loss store --keep-revision --timeout=5m")?;
    store.wait_status("the store serves again", |status| is(status, "Ready"))?;
    Ok(())
}

/// Lets all members go back together, so that only the operator and the archiver can notice.
pub(super) fn set_all_back(store: &Store<'_>) -> Result<i64> {
    let seen = set_back(store, 3)?;
    store.patch("replicas: 3")?;

    wait_for_report(store)?;
    store.wait_status("all members are back", |status| {
        status["readyReplicas"] == 3
    })?;
    Ok(seen)
}

fn wait_for_report(store: &Store<'_>) -> Result<()> {
    let status = store.wait_status("the archiver reports the loss", |status| {
        is(status, "Degraded") && status["lostWrites"]["timeline"].is_string()
    })?;
    store.say(text(&status["message"]));
    Ok(())
}

/// Lets two members go on from earlier copies. Returns the highest revision that clients saw.
fn outvote_third_member(store: &Store<'_>) -> Result<i64> {
    let seen = set_back(store, 2)?;
    store.patch("replicas: 3, fenced: [store-2]")?;
    wait_for_report(store)?;
    go_on_below(store)?;
    archived(store, SINCE)?;

    store.patch("fenced: null")?;
    store.wait_status("the majority goes on without the third member", |status| {
        let third = &status["members"][2];
        status["readyReplicas"] == 2 && third["mismatch"] == "Outvoted" && third["onlyCopy"] == true
    })?;
    expect_value(store, SINCE)?;
    Ok(seen)
}

/// Leaves the store hibernated, with the first `count` volumes lacking its last writes. Returns the
/// revision of the last write.
fn set_back(store: &Store<'_>, count: usize) -> Result<i64> {
    let status = store.status()?;
    let members = &list(&status["members"])[..count];
    while_stopped(store, members, "cp -a --sparse=always data copy")?;

    store.scale(3)?;
    for _ in 0..3 {
        archived(store, LOST)?;
    }
    let seen = revision(store)?;

    while_stopped(store, members, "rm -r data && mv copy data")?;
    Ok(seen)
}

/// Hibernates the store, and runs the script in the volume of each of these members.
fn while_stopped(store: &Store<'_>, members: &[Value], script: &str) -> Result<()> {
    store.patch("replicas: 0")?;
    store.wait_status("hibernation", |status| status["replicas"] == 0)?;

    for member in members {
        let path = volume_path(store, member)?;
        ensure!(path.contains("/pvc-"), "{path:?} is no volume");
        let node = store.world.cluster.node(text(&member["node"]))?;
        node.run(&["sh", "-c", &format!("cd '{path}' && {script}")])?;
    }
    Ok(())
}

pub(super) fn revision(store: &Store<'_>) -> Result<i64> {
    let found = until("a read", || range(store, store.connect()?, "greeting", 0))?;
    Ok(found.header.context("no header")?.revision)
}

/// Runs the commands in the line of `kubectl ballast status` that begins with these words.
fn follow(store: &Store<'_>, beginning: &str, flags: &str) -> Result<()> {
    let status = store.plugin("status store")?;
    let mut lines = status.lines().map(str::trim);
    let line = lines.find(|line| line.starts_with(beginning));
    let line = line.with_context(|| format!("no {beginning:?} in {status}"))?;
    store.say(line);

    for command in line
        .split('`')
        .filter_map(|part| part.strip_prefix("kubectl ballast "))
    {
        let command = command.replace(&format!(" -n {}", store.namespace), "");
        store.say(
            store
                .plugin(&format!("{command}{flags} --timeout=5m"))?
                .trim(),
        );
    }
    Ok(())
}

/// The store is healthy, is above the revision that clients have `seen`, and has this value, as has
/// the newest point of its archive.
fn expect_whole(store: &Store<'_>, value: &str, seen: i64) -> Result<()> {
    store.settle()?;
    expect_value(store, value)?;
    let reached = revision(store)?;
    ensure!(reached > seen, "revision {reached} is not above {seen}");

    until("the archive has one current history", || {
        let state = store.get("pods/store-archive:2381/proxy/state")?;
        ensure!(
            state["revision"] == reached && state["problem"].is_null(),
            "{state}"
        );
        Ok(())
    })?;
    store.plugin("restore drill --from store --at latest --replicas 1 --timeout=5m")?;
    expect_value(&Store::new(store.world, store.namespace, "drill"), value)?;
    store.kubectl("delete stc drill")?;
    store.kubectl("delete pvc -l ballast.dev/cluster=drill")?;

    let status = store.status()?;
    ensure!(!is(&status, "Degraded"), "{}", status["message"]);
    Ok(())
}
