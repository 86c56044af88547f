//! Takes commands from what the operator and the plugin print, and runs them as they stand.

use anyhow::{Context as _, Result, ensure};

use super::archive::{archived, expect_value};
use super::data::back_up;
use super::in_place::lose_volumes;
use super::store::Store;
use super::world::{is, list, text, until};

/// The first quoted kubectl command that contains `fragment`, without the word `kubectl`.
pub(crate) fn quoted(printed: &str, fragment: &str) -> Result<String> {
    let mut commands = printed
        .split('`')
        .filter_map(|part| part.strip_prefix("kubectl "));
    let command = commands.find(|command| command.contains(fragment));
    Ok(command
        .with_context(|| format!("no {fragment:?} in: {printed}"))?
        .to_owned())
}

/// Waits until the store's status advises such a command.
pub(crate) fn in_status(store: &Store<'_>, fragment: &str) -> Result<String> {
    until("the advice", || {
        quoted(text(&store.status()?["message"]), fragment)
    })
}

/// The command that a failed one advises.
pub(crate) fn in_error(result: Result<String>, fragment: &str) -> Result<String> {
    let error = result.err().context("the command did not fail")?;
    quoted(&format!("{error:#}"), fragment)
}

/// Runs the command, and agrees to its plan.
pub(crate) fn follow(store: &Store<'_>, command: &str) -> Result<String> {
    store.say(&format!("kubectl {command}"));
    let command = command.replace(&format!(" -n {}", store.namespace), "");
    let Some(line) = command.strip_prefix("ballast ") else {
        return store.kubectl(&command);
    };

    let asks = line.starts_with("recover") || line.contains("--in-place");
    store.plugin(&format!("{line}{}", if asks { " --yes" } else { "" }))
}

/// The store has this value and all its members, has no problem, and archives.
pub(crate) fn expect_healthy(store: &Store<'_>, value: &str) -> Result<()> {
    store.settle()?;
    expect_value(store, value)?;
    let is_healthy = |status: &_| is(status, "Archiving") && !is(status, "Degraded");
    store
        .wait_status("the store is healthy", is_healthy)
        .map(drop)
}

/// Goes to a backup, and undoes that.
pub(crate) fn go_back(store: &Store<'_>) -> Result<()> {
    archived(store, "saved")?;
    back_up(store)?;
    archived(store, "later")?;
    let printed = store.plugin("restore store --in-place --from saved --yes")?;
    expect_value(store, "saved")?;

    follow(store, &quoted(&printed, "--from-volume")?)?;
    expect_healthy(store, "later")
}

/// A user who tries to recover a sound store is told how to go back in time.
pub(crate) fn go_to_a_time(store: &Store<'_>) -> Result<()> {
    let time = archived(store, "right")?;
    archived(store, "wrong")?;

    let command = in_error(store.plugin("recover store --yes"), "--at POINT")?;
    follow(store, &command.replace("POINT", &time))?;
    expect_healthy(store, "right")
}

pub(crate) fn lose_all_volumes(store: &Store<'_>) -> Result<()> {
    archived(store, "last")?;
    lose_volumes(store, list(&store.status()?["members"]))?;

    follow(store, &in_status(store, "--at latest")?)?;
    expect_healthy(store, "last")
}

/// The archive takes only bases, so a backup is the newest data when the volumes are lost.
pub(crate) fn take_newer_backup(store: &Store<'_>) -> Result<()> {
    archived(store, "older")?;
    let state = || store.get("pods/store-archive:2381/proxy/state");
    let before = until("the archiver has a base", || {
        let before = state()?;
        ensure!(before["lastBase"].is_string(), "{before}");
        Ok(before)
    })?;

    // The archiver begins a timeline with a new base, which must not hold the next write.
    store.change("backup: {archive: {intervalSeconds: 0}}")?;
    until("the archiver has taken that base", || {
        let now = state()?;
        let is_new = |field: &str| now[field].is_string() && now[field] != before[field];
        ensure!(is_new("timeline") && is_new("lastBase"), "{now}");
        Ok(())
    })?;
    store.plugin("shell store -- etcdctl put greeting/text newest")?;
    store.plugin("backup store --name newest")?;
    lose_volumes(store, list(&store.status()?["members"]))?;

    let command = in_error(store.plugin("recover store --yes"), "--from newest")?;
    ensure!(command.starts_with(&in_status(store, "--from newest")?));
    follow(store, &command)?;
    expect_healthy(store, "newest")
}

/// The quorum is lost while the bucket cannot be used.
pub(crate) fn ignore_archive(store: &Store<'_>) -> Result<()> {
    let set_bucket =
        |name: &str| store.patch(&format!("backup: {{storage: {{s3: {{bucket: {name}}}}}}}"));
    archived(store, "on the volumes")?;
    set_bucket("missing")?;
    lose_volumes(store, &list(&store.status()?["members"])[1..])?;

    let refused = follow(store, &in_status(store, "ballast recover")?);
    follow(store, &in_error(refused, "--ignore-archive")?)?;
    set_bucket(ballast_e2e::kubernetes::s3::BUCKET)?;
    expect_healthy(store, "on the volumes")
}
