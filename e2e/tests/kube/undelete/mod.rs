//! Runs `kubectl ballast undelete` under a real kube-apiserver and kube-controller-manager.
//!
//! The short form brings back a namespace, and one that was stored compressed. The long form adds
//! the cases, and watches the first namespace for a minute.

mod cases;
mod compressed;
mod samples;
mod tenant;

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::progress::say;
use ballast_e2e::suites::is_long;
use ballast_e2e::wait::now;
use serde_json::{Value, json};

use self::samples::{object, owned};
use self::tenant::Tenant;

const KINDS: &str = "deploy,sts,svc,secret,cm,sa,role,rolebinding,pvc,quota,widgets";
const WATCHED: Duration = Duration::from_mins(1);

/// By kind and name.
type Objects = BTreeMap<String, Value>;

#[tokio::test]
async fn a_deleted_namespace_comes_back_from_the_archive_and_stays() -> Result<()> {
    let mut tenant = Tenant::start().await?;
    fill(&tenant)?;
    let before = list(&tenant, "shop")?;
    ensure!(before.len() >= 200, "only {} objects", before.len());
    tenant.kubectl("delete namespace shop --timeout=2m")?;
    tenant.until_gone("clusterrole reader")?;
    tenant.kubectl("delete pv shop-scratch")?;
    let changes = [("office/kept", "changed"), ("office/shop", "new")];
    tenant.apply(&changes.map(|(path, value)| samples::settings(path, value)))?;
    tenant.kubectl("-n office delete cm dropped")?;
    let office = list(&tenant, "office")?;
    compressed::create_and_delete(&tenant).await?;
    tenant.compact().await?;

    tenant.undelete("namespace/shop --dry-run", &["CREATE", "Status is not"])?;
    tenant.refused("namespace/shop", &["CREATE", "add --yes"])?;
    ensure!(tenant.is_gone("namespace shop")?);
    let started = now();
    let lost = ["shop/job/import", "its data is gone", "2 did not come back"];
    say(&tenant.undelete("namespace/shop --yes", &lost)?);
    let seconds = started.elapsed().as_secs_f64();
    say(&format!("{} objects: {seconds:.1} s", before.len()));

    let (finished, after) = (now(), list(&tenant, "shop")?);
    compare(before, &after)?;
    let (role, shop) = (
        tenant.get("clusterrole reader")?,
        tenant.get("namespace shop")?,
    );
    ensure!(owners(&role).map(|owner| &owner["uid"]).eq([uid(&shop)]));
    tenant.until("-n shop pvc", all_bound)?;
    tenant.until("-n shop pods", |pods| items(pods).count() == 11)?;
    tenant.undelete("namespace/shop --yes", &["Created 0 objects"])?;
    compressed::undelete(&tenant)?;
    collect_canary(&tenant)?;
    if is_long() {
        cases::run(&tenant).await?;
        thread::sleep(WATCHED.saturating_sub(finished.elapsed()));
    }
    let uids = |objects: &Objects| objects.values().map(uid).cloned().collect::<Vec<_>>();
    ensure!(
        uids(&list(&tenant, "shop")?) == uids(&after),
        "objects were collected"
    );
    say(&format!("none was collected in {:.0?}", finished.elapsed()));
    ensure!(
        list(&tenant, "office")? == office,
        "another namespace changed"
    );

    // Server-side apply still owns its fields, so that a new value is no conflict.
    tenant.apply(&[samples::settings("shop/plain-0", "applied again")])
}

fn fill(tenant: &Tenant) -> Result<()> {
    let mut objects = vec![samples::namespace("shop"), samples::namespace("office")];
    objects.extend(["office/kept", "office/dropped"].map(|path| samples::settings(path, "old")));
    objects.extend(
        ["uploads", "scratch", "data-db-0"].map(|it| samples::volume(&format!("shop/{it}"))),
    );
    objects.extend(["shop/uploads", "shop/scratch"].map(samples::claim));
    objects.extend([
        samples::stateful_set("shop/db"),
        samples::job("shop/import"),
    ]);
    let rbac = "rbac.authorization.k8s.io";
    let binding = json!({
        "roleRef": { "apiGroup": rbac, "kind": "Role", "name": "shop:Reader #1" },
        "subjects": [{ "kind": "ServiceAccount", "name": "web" }],
    });
    let pulls = json!({ "imagePullSecrets": [{ "name": "plain-0" }] });
    objects.extend([
        object("ServiceAccount", "shop/default", pulls),
        object("ServiceAccount", "shop/web", json!({})),
        object(&format!("{rbac}/v1 Role"), "shop/shop:Reader #1", json!({})),
        object(&format!("{rbac}/v1 RoleBinding"), "shop/web", binding),
    ]);
    for n in 0..10 {
        let path = format!("shop/web-{n}");
        objects.extend([samples::deployment(&path), samples::service(&path)]);
        objects.push(samples::custom("Widget", &path));
    }
    for n in 0..62 {
        let path = format!("shop/plain-{n}");
        objects.extend([samples::secret(&path), samples::settings(&path, &path)]);
    }
    tenant.apply(&objects)?;
    // A chain of owners that runs against the order of the phases.
    let mut objects = Vec::new();
    for (n, widget) in items(&tenant.get("-n shop widgets")?).enumerate() {
        let path = format!("shop/part-{n}");
        let parts = [
            samples::settings(&path, "part"),
            samples::secret(&path),
            samples::service(&path),
        ];
        objects.extend(parts.map(|part| owned(part, widget)));
    }
    let role = object(&format!("{rbac}/v1 ClusterRole"), "reader", json!({}));
    objects.push(owned(role, &tenant.get("namespace shop")?));
    tenant.apply(&objects)?;
    let parts = list(tenant, "shop")?;
    let leaf = |n| {
        let widget = samples::custom("Widget", &format!("shop/leaf-{n}"));
        owned(widget, &parts[&format!("ConfigMap/part-{n}")])
    };
    tenant.apply(&(0..10).map(leaf).collect::<Vec<_>>())?;
    tenant.until("-n shop pods", |pods| items(pods).count() == 12)?;
    tenant.until("-n shop pvc", all_bound)?;
    tenant.until("-n shop pvc data-db-0", |claim| owners(claim).count() == 1)?;
    let hard = json!({ "spec": { "hard": { "secrets": "500" } } });
    tenant.apply(&[object("ResourceQuota", "shop/all", hard)])?;
    tenant.until("-n shop quota all", |quota| {
        quota["status"]["used"].is_object()
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn owners(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten()
}

fn uid(object: &Value) -> &Value {
    &object["metadata"]["uid"]
}

fn all_bound(claims: &Value) -> bool {
    items(claims).all(|claim| claim["status"]["phase"] == "Bound")
}

fn label(kind: &Value, name: &Value) -> String {
    let [kind, name] = [kind, name].map(|text| text.as_str().unwrap_or_default());
    format!("{kind}/{name}")
}

fn list(tenant: &Tenant, namespace: &str) -> Result<Objects> {
    let all = tenant.get(&format!("-n {namespace} {KINDS}"))?;
    let named = items(&all).map(|it| (label(&it["kind"], &it["metadata"]["name"]), it.clone()));
    Ok(named
        .filter(|(name, _)| name != "ConfigMap/kube-root-ca.crt")
        .collect())
}

/// Each object must be as it was, with its addresses and volumes, and with the new owners.
fn compare(mut before: Objects, after: &Objects) -> Result<()> {
    before.remove("PersistentVolumeClaim/scratch");
    ensure!(
        before.keys().eq(after.keys()),
        "came back: {:?}",
        after.keys()
    );
    for (name, mut old) in before {
        let mut new = after[&name].clone();
        let origin = &new["metadata"]["annotations"]["ballast.dev/undeleted-from"];
        ensure!(origin == uid(&old), "{name} does not name its old UID");
        let renewed = |owner: &Value| {
            let mut owner = owner.clone();
            owner["uid"] = uid(&after[&label(&owner["kind"], &owner["name"])]).clone();
            owner
        };
        let wanted: Vec<_> = owners(&old).map(renewed).collect();
        ensure!(owners(&new).eq(&wanted), "{name} has other owners: {new}");
        for object in [&mut old, &mut new] {
            let metadata = &object["metadata"];
            object["metadata"] = json!([metadata["labels"], metadata["finalizers"]]);
            object["status"] = Value::Null;
        }
        ensure!(old == new, "{name} was {old}, and is {new}");
    }
    Ok(())
}

/// The garbage collector follows each kind in order. When it has deleted a later orphan of each
/// kind that has owners, it has judged the undeleted objects too.
fn collect_canary(tenant: &Tenant) -> Result<()> {
    let path = "default/canary";
    let mut absent = samples::settings("default/absent", "");
    absent["metadata"]["uid"] = json!("00000000-0000-0000-0000-000000000000");
    let canaries = [
        samples::settings(path, ""),
        samples::secret(path),
        samples::service(path),
        samples::claim(path),
        samples::custom("Widget", path),
    ];
    tenant.apply(&canaries.map(|canary| owned(canary, &absent)))?;
    let gone = tenant.until_gone("-n default cm,secret,svc,pvc,widgets canary");
    gone.context("the garbage collector does not run")
}
