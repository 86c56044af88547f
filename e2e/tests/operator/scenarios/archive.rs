//! Steps about a store's archive in a real bucket: history, a restore to a time, and the worst day.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::kubernetes::{operator, s3};
use serde_json::{Value, json};

use super::data::range;
use super::store::Store;
use super::world::{is, list, text, until};

/// A key for these tests only, as `age-keygen` writes it.
pub(crate) const IDENTITY: &str =
    "AGE-SECRET-KEY-1FXZTE3H05RA3JQYF3ELWXRRVATZ9SRJ34RXWW06N02R7S6HVZREQZL4V3X";

const KEY: &str = "greeting/text";

/// A folder that no earlier run has used.
pub(super) fn prefix(store: &Store<'_>) -> Result<String> {
    Ok(text(&store.get("")?["metadata"]["uid"]).to_owned())
}

/// One manifest for the first day and the worst.
fn fields(store: &Store<'_>) -> Result<String> {
    let (endpoint, bucket, secret) = (s3::ENDPOINT, s3::BUCKET, s3::SECRET);
    Ok(format!(
        "replicas: 1, bootstrap: {{restore: {{archive: {{ifExists: true}}}}}}, backup: {{\
         archive: {{intervalSeconds: 1}}, encryption: {{identitySecretRef: {{name: key}}}}, \
         storage: {{s3: {{endpoint: '{endpoint}', bucket: {bucket}, prefix: '{}', \
         credentialsSecretRef: {{name: {secret}}}}}}}}}",
        prefix(store)?
    ))
}

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    store.kubectl(&format!(
        "create secret generic key --from-literal=identity={IDENTITY}"
    ))?;
    store.create(&fields(store)?)?;
    store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    Ok(())
}

/// Writes a value, and returns a time at which the archive has it.
pub(crate) fn archived(store: &Store<'_>, value: &str) -> Result<String> {
    Ok(archived_under(store, KEY, value)?.1)
}

/// Writes the value that [`expect_value`] reads.
pub(super) fn write_value(store: &Store<'_>, value: &str) -> Result<()> {
    write_under(store, KEY, value).map(drop)
}

/// Returns the write's revision.
fn write_under(store: &Store<'_>, key: &'static str, value: &str) -> Result<i64> {
    let request = pb::PutRequest {
        key: key.into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    let put = until("a write", || {
        Ok(store.call(KvClient::new(store.connect()?).put(request.clone()))?)
    })?;
    Ok(put.header.context("no header")?.revision)
}

/// Returns the write's revision, and a time at which the archive has it.
fn archived_under(store: &Store<'_>, key: &'static str, value: &str) -> Result<(i64, String)> {
    let revision = write_under(store, key, value)?;
    until("the archive has the write", || {
        let state = store.get(&format!("pods/{}-archive:2381/proxy/state", store.name))?;
        ensure!(state["revision"].as_i64() >= Some(revision), "{state}");
        // The time is rounded up, and the next write must come after it.
        ensure!(state["lagSeconds"].as_f64() > Some(0.0), "{state}");
        Ok((revision, text(&state["restorableTo"]).to_owned()))
    })
}

pub(crate) fn expect_value(store: &Store<'_>, value: &str) -> Result<()> {
    let found = until("a read", || range(store, store.connect()?, "greeting", 0))?;
    let values: Vec<&[u8]> = found.kvs.iter().map(|kv| &kv.value[..]).collect();
    ensure!(values == [value.as_bytes()], "{} has {found:?}", store.name);
    Ok(())
}

/// The archive pod tells what the store has compacted, but not to the chart's roles.
pub(crate) fn history(store: &Store<'_>) -> Result<()> {
    let write = |size: &str| {
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {}, "data": {"size": size}
        });
        archived_under(store, "/registry/configmaps/shop/web", &object.to_string())
    };
    let ((_, time), (revision, _)) = (write("small")?, write("large")?);
    let request = pb::CompactionRequest {
        revision,
        physical: true,
    };
    store.call(KvClient::new(store.connect()?).compact(request))?;
    let listed = store.plugin("history store shop/cm/web")?;
    store.say(listed.trim());
    ensure!(listed.contains(r#"data.size: "small" -> "large""#), listed);
    let old = store.plugin(&format!("history store shop/cm/web --at {time}"))?;
    ensure!(old.contains("size: small"), old);

    let chart = format!("{}-ballast-operator-edit", operator::NAMESPACE);
    for role in ["view", &chart] {
        store.kubectl(&format!("get clusterrole {role}"))?;
        store.kubectl(&format!(
            "create rolebinding ada-{role} --clusterrole={role} --user=ada"
        ))?;
    }
    let cluster = &store.world.cluster;
    let mut config: Value = yaml_serde::from_slice(&fs::read(cluster.kubeconfig(0))?)?;
    config["users"][0]["user"]["as"] = "ada".into();
    let path = cluster.state().join("kubeconfig-ada");
    fs::write(&path, config.to_string())?;
    let line = format!("history store shop/cm/web --kubeconfig {}", path.display());
    until("the roles let ada find the pod, but not enter it", || {
        let refusal = store.plugin(&line).err().context("ada has the history")?;
        ensure!(refusal.to_string().contains("pods/exec"), refusal);
        Ok(())
    })
}

pub(crate) fn restore_to_a_time(store: &Store<'_>) -> Result<()> {
    let time = archived(store, "before")?;
    archived(store, "after")?;
    store.say(
        store
            .plugin(&format!("restore drill --from store --at {time}"))?
            .trim(),
    );
    expect_value(&Store::new(store.world, store.namespace, "drill"), "before")?;
    // A drill has no archive, so a member is asked.
    let live = store.plugin("history drill shop/cm/web --at latest")?;
    ensure!(live.contains("size: large"), live);
    store.kubectl("delete stc drill --wait=false")?;
    store.say(store.plugin("verify store")?.trim());
    let listed = store.plugin("backups store")?;
    ensure!(
        listed.contains("Newest point") && !listed.contains("last recorded"),
        listed
    );
    Ok(())
}

/// The store and its volumes are deleted, and its manifest is applied again.
pub(crate) fn worst_day(store: &Store<'_>) -> Result<()> {
    archived(store, "last")?;
    let old = store.wait_status("a proof passes", |status| is(status, "BackupVerified"))?;
    store.delete_with_volumes()?;
    let listing: Value = serde_json::from_str(&store.plugin(&format!(
        "backups --from s3://{}/{} --endpoint {} --credentials-secret {} -o json",
        s3::BUCKET,
        prefix(store)?,
        s3::ENDPOINT,
        s3::SECRET
    ))?)?;
    let uris: Vec<_> = list(&listing["archives"])
        .iter()
        .map(|a| &a["uri"])
        .collect();
    ensure!(uris == [&old["archive"]["uri"]], "{listing}");

    store.create(&fields(store)?)?;
    expect_value(store, "last")?;
    let new = store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    ensure!(
        new["restore"]["point"]["clusterID"] == old["clusterID"],
        "{new}"
    );
    ensure!(new["archive"]["uri"] != old["archive"]["uri"]);
    Ok(())
}

/// The store and its Secrets are gone. The commands are those of the page "Disaster recovery".
pub(crate) fn only_the_bucket(store: &Store<'_>) -> Result<()> {
    archived(store, "very last")?;
    store.delete_with_volumes()?;
    store.kubectl("delete secrets --all")?;
    let mut documents = super::PAGE.split("---\n");
    let secret = documents.find_map(|it| it.split_once("\nEND\n"));
    let secret = secret.context("the page has no Secret")?.0;
    store.apply(
        &secret
            .replace("hosting", store.namespace)
            .replace("YOUR-KEY-ID", s3::ACCESS_KEY)
            .replace("YOUR-SECRET-KEY", s3::SECRET_KEY)
            .replace("AGE-SECRET-KEY-YOURS", IDENTITY),
    )?;
    let (bucket, endpoint, namespace) = (s3::BUCKET, s3::ENDPOINT, store.namespace);
    let restored = store.plugin(&format!(
        "restore store --from s3://{bucket}/{}/{namespace}/store --at latest --with-backups \
         --endpoint {endpoint} --credentials-secret backup-access --identity-secret backup-access",
        prefix(store)?
    ))?;
    store.say(restored.trim());
    expect_value(store, "very last")?;
    store.wait_status("it archives again", |status| is(status, "Archiving"))?;
    Ok(())
}
