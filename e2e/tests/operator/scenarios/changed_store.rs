//! Changes where and how a store is backed up, and restores a backup from before each change.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::kubernetes::cluster::ADDRESS;
use ballast_e2e::kubernetes::s3;
use serde_json::json;

use super::Action;
use super::archive::{self, IDENTITY, expect_value, write_value};
use super::data::s3_backups;
use super::in_place::expect_refusal;
use super::store::Store;
use super::world::text;

/// A second key for these tests only.
const NEW_IDENTITY: &str =
    "AGE-SECRET-KEY-1QGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQ0N3JDM";
const LATER: &str = "written after the backup";
const CLAIM: &str = r"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: other-claim}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
";

struct Change {
    /// The backup that is taken before the change. It holds its own name as the value.
    backup: &'static str,
    /// How that backup's URI begins, which shows that the earlier changes took effect.
    place: &'static str,
    apply: Action,
}

/// Each change starts from the store that the one before it has left.
const CHANGES: [Change; 7] = [
    Change {
        backup: "old-prefix",
        place: "s3://backups/",
        apply: change_prefix,
    },
    Change {
        backup: "old-bucket",
        place: "s3://backups/other-prefix/",
        apply: change_bucket,
    },
    Change {
        backup: "old-bucket-secret",
        place: "s3://other-",
        apply: rename_bucket_secret,
    },
    Change {
        backup: "old-key-secret",
        place: "s3://other-",
        apply: rename_key_secret,
    },
    Change {
        backup: "last-in-a-bucket",
        place: "s3://other-",
        apply: move_to_claim,
    },
    Change {
        backup: "old-claim",
        place: "pvc://store-",
        apply: change_claim,
    },
    Change {
        backup: "old-key",
        place: "pvc://other-claim/",
        apply: change_key,
    },
];

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    create_key(store, "first-key", IDENTITY)?;
    store.create(&format!("replicas: 1, {}", s3_backups(s3::BUCKET)))?;
    use_key(store, "first-key")
}

pub(crate) fn restore_after_each_change(store: &Store<'_>) -> Result<()> {
    for change in &CHANGES {
        restore_after(store, change).context(change.backup)?;
        store.say(&format!("verified and restored {}", change.backup));
    }
    restore_without_old_key(store).context("without the old key")
}

fn restore_after(store: &Store<'_>, change: &Change) -> Result<()> {
    let backup = change.backup;
    write_value(store, backup)?;
    store.plugin(&format!("backup store --name {backup} --timeout=5m"))?;
    let saved = store.get_custom(&format!("storebackups/{backup}"))?;
    let uri = text(&saved["status"]["artifact"]["uri"]);
    ensure!(uri.starts_with(change.place), "the backup went to {uri}");

    write_value(store, LATER)?;
    (change.apply)(store)?;

    store.plugin(&format!("verify store --backup {backup} --timeout=5m"))?;
    restore(store, &format!("--from {backup}"))?;
    expect_value(store, backup)?;
    store.settle()
}

/// Only the user has the key that the backup needs, and is told how to supply it.
fn restore_without_old_key(store: &Store<'_>) -> Result<()> {
    write_value(store, LATER)?;
    store.kubectl("delete secret renamed-key")?;
    let containers = store.containers()?;

    expect_refusal(
        restore(store, "--from old-key --again"),
        "--identity-secret",
    )?;
    ensure!(store.containers()? == containers, "the member was stopped");
    expect_value(store, LATER)?;

    create_key(store, "from-the-safe", IDENTITY)?;
    restore(
        store,
        "--from old-key --again --identity-secret from-the-safe",
    )?;
    expect_value(store, "old-key")
}

fn restore(store: &Store<'_>, flags: &str) -> Result<String> {
    store.plugin(&format!(
        "restore store --in-place {flags} --yes --timeout=5m"
    ))
}

fn change_prefix(store: &Store<'_>) -> Result<()> {
    store.change("backup: {storage: {s3: {prefix: other-prefix}}}")
}

fn change_bucket(store: &Store<'_>) -> Result<()> {
    let bucket = format!("other-{}", archive::prefix(store)?);
    let server = SocketAddr::from((ADDRESS, 9000));

    // curl stands for the user's S3 client.
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--noproxy", "*", "--request", "PUT"])
        .args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
        .args(["--user", &format!("{}:{}", s3::ACCESS_KEY, s3::SECRET_KEY)])
        .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .arg(format!("http://{server}/{bucket}"));
    let network = store.world.cluster.namespace();
    network.inside(|| stdout(&mut curl))??;

    store.change(&s3_backups(&bucket))
}

fn rename_bucket_secret(store: &Store<'_>) -> Result<()> {
    let mut secret = store.get(&format!("secrets/{}", s3::SECRET))?;
    secret["metadata"] = json!({ "name": "renamed-credentials" });
    store.apply(&secret.to_string())?;

    store.change("backup: {storage: {s3: {credentialsSecretRef: {name: renamed-credentials}}}}")?;
    store.kubectl(&format!("delete secret {}", s3::SECRET))?;
    Ok(())
}

fn rename_key_secret(store: &Store<'_>) -> Result<()> {
    create_key(store, "renamed-key", IDENTITY)?;
    use_key(store, "renamed-key")?;
    store.kubectl("delete secret first-key").map(drop)
}

fn move_to_claim(store: &Store<'_>) -> Result<()> {
    store.change("backup: {storage: {s3: null, pvc: {size: 256Mi}}}")
}

fn change_claim(store: &Store<'_>) -> Result<()> {
    store.apply(CLAIM)?;
    store.change("backup: {storage: {pvc: {size: null, claimName: other-claim}}}")
}

/// The Secret with the old key stays.
fn change_key(store: &Store<'_>) -> Result<()> {
    create_key(store, "new-key", NEW_IDENTITY)?;
    use_key(store, "new-key")
}

fn create_key(store: &Store<'_>, secret: &str, identity: &str) -> Result<()> {
    let line = format!("create secret generic {secret} --from-literal=identity={identity}");
    store.kubectl(&line).map(drop)
}

fn use_key(store: &Store<'_>, secret: &str) -> Result<()> {
    store.change(&format!(
        "backup: {{encryption: {{identitySecretRef: {{name: {secret}}}}}}}"
    ))
}
