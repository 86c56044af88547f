//! Steps in which a store with default settings is deleted, by mistake and then on purpose.

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::s3;

use super::advice::{follow, quoted};
use super::archive::{archived, expect_value, prefix};
use super::store::Store;
use super::world::{is, list, text};

const VALUE: &str = "from before the deletion";

fn fields(store: &Store<'_>) -> Result<String> {
    let (endpoint, bucket, secret) = (s3::ENDPOINT, s3::BUCKET, s3::SECRET);
    Ok(format!(
        "replicas: 1, backup: {{archive: {{intervalSeconds: 1}}, storage: {{s3: {{\
         endpoint: '{endpoint}', bucket: {bucket}, prefix: '{}', \
         credentialsSecretRef: {{name: {secret}}}}}}}}}",
        prefix(store)?
    ))
}

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    store.create(&fields(store)?)?;
    let has_seen_bucket =
        |status: &serde_json::Value| is(status, "Archiving") && status["archiveSearch"].is_object();
    store
        .wait_status("the store uses its bucket", has_seen_bucket)
        .map(drop)
}

/// A paused store is deleted in the foreground, where Kubernetes waits for no finalizer.
pub(crate) fn by_mistake(store: &Store<'_>) -> Result<()> {
    archived(store, VALUE)?;
    let client = store.credentials("client")?;

    store.patch("paused: true")?;
    store.kubectl("delete stc store --cascade=foreground --timeout=4m")?;
    create(store)?;

    expect_value(store, VALUE)?;
    ensure!(
        store.credentials("client")? == client,
        "the clients need new certificates"
    );
    ensure!(
        !is(&store.status()?, "EarlierArchive"),
        "a store with its data is told to restore"
    );
    Ok(())
}

/// The policy is `Delete`, but a change of mind or an orphaning deletion keeps the data.
pub(crate) fn last_word(store: &Store<'_>) -> Result<()> {
    let client = store.credentials("client")?;
    let ask_for_deletion = || {
        store.patch("storage: {whenDeleted: Delete}")?;
        store.wait_status("the policy counts", |status| !is(status, "Retained"))
    };

    for (policy, cascade) in [("Retain", "foreground"), ("Delete", "orphan")] {
        ask_for_deletion()?;
        store.patch(&format!("storage: {{whenDeleted: {policy}}}"))?;
        store.kubectl(&format!(
            "delete stc store --cascade={cascade} --timeout=4m"
        ))?;
        create(store)?;

        expect_value(store, VALUE)?;
        ensure!(
            store.credentials("client")? == client,
            "the clients need new certificates after {policy} and --cascade={cascade}"
        );
    }
    Ok(())
}

/// The volumes go too, so the new store is empty, and its advice brings the data back.
pub(crate) fn with_volumes(store: &Store<'_>) -> Result<()> {
    archived(store, VALUE)?;
    store.patch("storage: {whenDeleted: Delete}")?;
    store.kubectl("delete stc store --timeout=4m")?;
    store.kubectl("wait --for=delete pvc/data-store-0 secret/store-ca --timeout=2m")?;
    create(store)?;

    let status = store.wait_status("an earlier archive is named", |status| {
        is(status, "EarlierArchive")
    })?;
    let mut conditions = list(&status["conditions"]).iter();
    let notice = conditions.find(|condition| condition["type"] == "EarlierArchive");
    let message = text(&notice.context("the condition is gone")?["message"]);

    let said = follow(store, &quoted(message, "restore")?)?;
    store.say(said.trim());
    expect_value(store, VALUE)?;
    store
        .wait_status("the notice ends", |status| !is(status, "EarlierArchive"))
        .map(drop)
}

pub(crate) fn on_purpose(store: &Store<'_>) -> Result<()> {
    ensure!(
        store.plugin("erase store --yes").is_err(),
        "a live store was erased"
    );
    store.kubectl("delete stc store --cascade=foreground --timeout=4m")?;
    let printed = store.plugin("erase store --yes")?;
    store.say(printed.trim());

    // No volume tells whose the folders of its two predecessors are, so each has to be named.
    let kept = printed.lines().filter(|line| line.contains("--from"));
    for advice in kept {
        follow(store, &format!("{} --yes", quoted(advice, "erase")?))?;
    }

    store.kubectl("wait --for=delete pvc -l ballast.dev/cluster=store --timeout=2m")?;
    let secrets = store.kubectl("get secrets -o name")?;
    ensure!(secrets.trim() == format!("secret/{}", s3::SECRET), secrets);

    let (endpoint, bucket, secret) = (s3::ENDPOINT, s3::BUCKET, s3::SECRET);
    let listing: serde_json::Value = serde_json::from_str(&store.plugin(&format!(
        "backups --from s3://{bucket}/{} --endpoint {endpoint} --credentials-secret {secret} \
         -o json",
        prefix(store)?
    ))?)?;
    ensure!(list(&listing["archives"]).is_empty(), "{listing}");
    Ok(())
}
