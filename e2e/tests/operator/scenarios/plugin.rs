//! Runs the everyday commands of `kubectl ballast`, with backups in a real bucket.

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::kubernetes::s3;
use serde_json::Value;

use super::data::s3_backups;
use super::store::Store;
use super::world::{list, text, until};

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    store.create(&format!(
        "replicas: 3, update: {{soakSeconds: 0}}, {}",
        s3_backups("typo")
    ))
}

fn expect(store: &Store<'_>, line: &str, fragment: &str) -> Result<()> {
    let output = store.plugin(line)?;
    ensure!(
        output.contains(fragment),
        "{line}: no {fragment:?} in {output}"
    );
    Ok(())
}

pub(crate) fn inspect(store: &Store<'_>) -> Result<()> {
    until("status names the wrong bucket", || {
        expect(store, "status store", "NoSuchBucket")
    })?;
    until("a leader is listed", || {
        expect(store, "members store", "Leader")
    })?;
    until("every member tells its revision", || {
        let members: Value = serde_json::from_str(&store.plugin("members store -o json")?)?;
        let has_revision = |member: &Value| member["live"]["revision"].is_i64();
        ensure!(list(&members).iter().all(has_revision), "{members}");
        Ok(())
    })?;
    until("top", || expect(store, "top store", "(total)"))?;
    expect(store, "report store --logs", "kind: PersistentVolumeClaim")
}

pub(crate) fn maintain(store: &Store<'_>) -> Result<()> {
    // Both refuse a member that a loaded machine has made unready for a moment.
    until("the leader moves", || {
        expect(store, "move-leader store 1", "store-1 is the leader")
    })?;
    until("a defragmentation", || {
        expect(
            store,
            "defrag store 2 --timeout=1m -o yaml",
            "lastDefragmentationTime",
        )
    })?;

    let before = store.containers()?;
    store.plugin("restart store 2")?;
    let after = store.containers()?;
    ensure!(before[..2] == after[..2] && before[2] != after[2]);

    store.plugin("fence store 2")?;
    ensure!(store.pods()?.len() == 2);
    store.plugin("unfence store 2")?;

    let old = store.member("name", "store-2")?;
    until("a quorum", || match store.plugin("replace store 2") {
        Err(error) if format!("{error:#}").contains("so no member can be replaced") => Err(error),
        result => Ok(result),
    })??;
    ensure!(store.member("name", "store-2")?["id"] != old["id"]);
    Ok(())
}

/// Restores from the bucket alone, then deletes a backup whose store is gone.
pub(crate) fn recover(store: &Store<'_>) -> Result<()> {
    let program = tools::path("etcdctl")?;
    let etcdctl = |name: &str, line: &str| {
        format!(
            "shell {name} -- {} --dial-timeout=1m --command-timeout=1m {line}",
            program.display()
        )
    };
    until("a write", || {
        store.plugin(&etcdctl("store", "put greeting hello"))
    })?;
    store.patch(&s3_backups(s3::BUCKET))?;
    let backup: Value = serde_json::from_str(&store.plugin("backup store --name saved -o json")?)?;
    let saved = &backup["status"];
    store.kubectl("delete stc store --timeout=4m")?;

    let restore = |name: &str| {
        let (uri, endpoint, secret) = (text(&saved["artifact"]["uri"]), s3::ENDPOINT, s3::SECRET);
        store.plugin(&format!(
            "restore {name} --from {uri} --endpoint {endpoint} --credentials-secret {secret} \
             --size 1Gi --replicas 1"
        ))
    };
    restore("copy")?;
    let read = until("a read", || store.plugin(&etcdctl("copy", "get greeting")))?;
    ensure!(read.contains("hello"), "{read}");
    let copy = store.get_custom("storeclusters/copy")?;
    ensure!(copy["status"]["restore"]["backupRevision"] == saved["revision"]);

    store.kubectl("annotate storebackup saved ballast.dev/delete-file=true")?;
    store.kubectl("delete storebackup saved --timeout=4m")?;
    let error = restore("late").err().context("the object is still there")?;
    ensure!(format!("{error:#}").contains("NoSuchKey"), "{error:#}");
    Ok(())
}
