//! Undeletes a namespace whose objects were stored compressed, as Kubernetes 1.38 can store them.
//!
//! The test's kube-apiserver is older, and could not read such values. So the test writes them as
//! a newer one would, below a prefix of their own; Kubernetes' library has made them. They come
//! back from the archive through the real API server.

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use ballast_testkit::compressed::Sample;

use super::tenant::Tenant;
use super::{owners, uid};

const PREFIX: &str = "/compressing";
const DAMAGED_KEY: &str = "/compressing/configmaps/packed/damaged";
/// An object of the cluster, which the namespace may have owned.
const ROLE_KEY: &str = "/compressing/clusterroles/reader";
/// A kind that is newer than the plugin.
const UNKNOWN_KEY: &str = "/compressing/novelties/packed/future";

/// The samples that come back, and their names for kubectl.
const OBJECTS: [(&str, &str); 5] = [
    ("namespace", "namespace packed"),
    ("widget", "-n packed widget web"),
    ("settings", "-n packed configmap web"),
    ("secret", "-n packed secret token"),
    ("account", "-n packed serviceaccount robot"),
];

fn key_of(name: &str) -> String {
    format!("{PREFIX}{}", Sample::named(name).key)
}

/// Writes the history of the namespace `packed`, from its creation to its end.
pub(super) async fn create_and_delete(tenant: &Tenant) -> Result<()> {
    let names = ["system", "old-settings"].into_iter();
    let names = names.chain(OBJECTS.map(|(name, _)| name));
    let mut writes: Vec<_> = names.map(|name| (key_of(name), name)).collect();
    writes.extend([
        (DAMAGED_KEY.to_owned(), "flipped-bit"),
        (ROLE_KEY.to_owned(), "cut-stream"),
        (UNKNOWN_KEY.to_owned(), "algorithm-2"),
        (key_of("terminating"), "terminating"),
    ]);

    let mut client = tenant.store_client()?;
    for (key, name) in &writes {
        let request = PutRequest {
            key: key.clone().into(),
            value: Sample::named(name).stored.clone().into(),
            ..PutRequest::default()
        };
        client.kv.put(request).await?;
    }

    // The namespace goes after its contents.
    let keys = writes.into_iter().map(|(key, _)| key);
    let contents = keys.filter(|key| key.contains("/packed/"));
    for key in contents.chain([ROLE_KEY.to_owned(), key_of("namespace")]) {
        let request = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        client.kv.delete_range(request).await?;
    }
    Ok(())
}

pub(super) fn undelete(tenant: &Tenant) -> Result<()> {
    // The guard against a wrong cluster reads the compressed namespace `kube-system`.
    let line = format!("namespace/packed --etcd-prefix={PREFIX} --yes");
    tenant.refused(&line, &["the store's has uid-of-namespace-kube-system"])?;

    let line = format!("{line} --other-cluster");
    let damaged = format!("{DAMAGED_KEY}: the compressed value is damaged");
    let unknown = format!("{UNKNOWN_KEY}: the value is compressed with algorithm 2");
    let malformed = format!("{ROLE_KEY}: the compressed value is malformed");
    let count = "3 of the deleted objects cannot be read";
    tenant.refused(&line, &[&damaged, &unknown, &malformed, count])?;
    ensure!(tenant.is_gone("namespace packed")?);

    tenant.undelete(&format!("{line} --skip-encrypted"), &["Created 5 objects"])?;
    for (name, path) in OBJECTS {
        let (old, new) = (&Sample::named(name).object, tenant.get(path)?);
        for part in [
            "/spec",
            "/data",
            "/imagePullSecrets",
            "/metadata/annotations/menu",
        ] {
            let is_same = old.pointer(part) == new.pointer(part);
            ensure!(is_same, "{part} of {name} differs: {new}");
        }
        let origin = &new["metadata"]["annotations"]["ballast.dev/undeleted-from"];
        ensure!(origin == uid(old), "{name} does not name its old UID");
    }

    let widget = tenant.get("-n packed widget web")?;
    let settings = tenant.get("-n packed configmap web")?;
    let owner_uids = owners(&settings).map(|owner| &owner["uid"]);
    ensure!(owner_uids.eq([uid(&widget)]), "other owners: {settings}");
    Ok(())
}
