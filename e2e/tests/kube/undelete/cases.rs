//! The hard cases of an undelete. Each has a namespace of its name, and they run side by side.

use std::net::TcpListener;
use std::thread;

use anyhow::{Result, anyhow, ensure};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::free_port;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_testkit::process::ServerProcess;
use serde_json::{Value, json};

use super::samples::{self, object, owned};
use super::tenant::{self, Tenant};
use super::{all_bound, items, owners, uid};

const ADMISSION: &str = "admissionregistration.k8s.io/v1";

type Case = fn(&Tenant) -> Result<()>;

const CASES: [(&str, Case); 12] = [
    ("cascade", cascade),
    ("foreground", foreground),
    ("reused", reused_name),
    ("refusing", refusing_policy),
    ("interrupted", interruption),
    ("versions", version_no_longer_served),
    ("definition", definition_with_resources),
    ("terminating", terminating_namespace),
    ("addresses", taken_addresses),
    ("named", named_job_and_pod),
    ("encrypted", encrypted_objects),
    ("elsewhere", wrong_kubeconfig),
];

pub(super) async fn run(tenant: &Tenant) -> Result<()> {
    let _other = tenant.start_other().await?;
    tenant.apply(&CASES.map(|(name, _)| samples::namespace(name)))?;
    let failures: Vec<_> = thread::scope(|scope| {
        let running = CASES.map(|(name, case)| (name, scope.spawn(move || case(tenant))));
        let ended = running.into_iter().filter_map(|(name, thread)| {
            let result = thread.join().unwrap_or_else(|_| Err(anyhow!("panicked")));
            say(&format!(
                "{name}: {}",
                if result.is_ok() { "ok" } else { "failed" }
            ));
            Some(format!("{name}: {:#}", result.err()?))
        });
        ended.collect()
    });
    ensure!(failures.is_empty(), failures.join("\n\n"));
    Ok(())
}

/// Creates a Deployment that owns a ConfigMap that owns a Secret, all named `web`.
fn chain(tenant: &Tenant, namespace: &str) -> Result<()> {
    let path = &format!("{namespace}/web");
    tenant.apply(&[samples::deployment(path)])?;
    let owner = tenant.get(&format!("-n {namespace} deploy web"))?;
    tenant.apply(&[owned(samples::settings(path, "old"), &owner)])?;
    let owner = tenant.get(&format!("-n {namespace} cm web"))?;
    tenant.apply(&[owned(samples::secret(path), &owner)])
}

/// Each of the objects with this name must own the next.
fn ensure_chain(tenant: &Tenant, namespace: &str, objects: &str) -> Result<()> {
    let all = tenant.get(&format!("-n {namespace} {objects}"))?;
    for (owner, dependent) in items(&all).zip(items(&all).skip(1)) {
        let uids = owners(dependent).map(|reference| &reference["uid"]);
        ensure!(uids.eq([uid(owner)]), "{dependent} is not owned by {owner}");
    }
    Ok(())
}

fn cascade(tenant: &Tenant) -> Result<()> {
    chain(tenant, "cascade")?;
    tenant.apply(&[samples::settings("cascade/unrelated", "old")])?;
    tenant.refused("cascade/deploy/web -y", &["was not deleted"])?;
    tenant.refused("cascade/deploy/wbe -y", &["did not exist"])?;
    tenant.kubectl("-n cascade delete deploy/web cm/unrelated")?;
    tenant.until_gone("-n cascade cm,secret web")?;
    // A dependent alone must not be collected again.
    tenant.undelete("cascade/secret/web -y", &["loses its owner"])?;
    for (answer, said) in [("", "nothing was changed"), ("y", "Created 2 objects.")] {
        let printed = tenant.on_terminal("cascade/deploy/web", answer)?;
        ensure!(
            printed.contains("Create 2 objects? [y/N]") && printed.contains(said),
            printed
        );
    }
    ensure!(tenant.is_gone("-n cascade cm unrelated")?);
    ensure_chain(tenant, "cascade", "deploy,cm,secret web")
}

fn foreground(tenant: &Tenant) -> Result<()> {
    chain(tenant, "foreground")?;
    let finalize = |list: &str| {
        let patch = format!(r#"{{"metadata":{{"finalizers":{list}}}}}"#);
        tenant.kubectl(&format!(
            "-n foreground patch cm web --type=merge -p {patch}"
        ))
    };
    finalize(r#"["example.com/hold"]"#)?;
    tenant.kubectl("-n foreground delete deploy web --cascade=foreground --wait=false")?;
    tenant.until_gone("-n foreground secret web")?;
    tenant.refused("foreground/deploy/web -y", &["still being deleted"])?;
    finalize("null")?;
    tenant.until_gone("-n foreground deploy,cm web")?;
    tenant.undelete("foreground/deploy/web -y", &["Created 3 objects."])?;
    let finalizers = |kind: &str| {
        let object = tenant.get(&format!("-n foreground {kind} web"))?;
        anyhow::Ok(object["metadata"]["finalizers"].clone())
    };
    ensure!(finalizers("cm")? == json!(["example.com/hold"]) && finalizers("deploy")?.is_null());
    ensure_chain(tenant, "foreground", "deploy,cm,secret web")
}

fn reused_name(tenant: &Tenant) -> Result<()> {
    chain(tenant, "reused")?;
    let first = tenant.revision()?;
    tenant.kubectl("delete namespace reused --timeout=2m")?;
    tenant.refused("reused/cm/web -y", &["namespace/reused is gone"])?;
    tenant.apply(&[
        samples::namespace("reused"),
        samples::settings("reused/web", "new"),
    ])?;
    let new = tenant.get("-n reused cm web")?;
    tenant.refused("reused/cm/web -y", &["never overwrites"])?;
    let said = [
        "another object has this name",
        "loses its owner",
        "Created 2 objects;",
    ];
    tenant.undelete("namespace/reused -y", &said)?;
    ensure!(tenant.get("-n reused cm web")? == new);
    ensure!(owners(&tenant.get("-n reused secret web")?).count() == 0);

    // The last deletion counts, unless a point is given.
    for (flags, value) in [
        (String::new(), "new"),
        (format!(" --at revision:{first}"), "old"),
    ] {
        tenant.kubectl("-n reused delete cm web")?;
        tenant.undelete(&format!("reused/cm/web -y{flags}"), &["Created 1 object."])?;
        ensure!(tenant.get("-n reused cm web")?["data"]["value"] == value);
    }
    Ok(())
}

fn only_in(namespace: &str) -> Value {
    json!({ "matchLabels": { "kubernetes.io/metadata.name": namespace } })
}

fn creations_of(group: &str, resource: &str) -> Value {
    json!([{
        "apiGroups": [group],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": [resource],
    }])
}

fn refusing_policy(tenant: &Tenant) -> Result<()> {
    chain(tenant, "refusing")?;
    tenant.kubectl("-n refusing delete deploy web")?;
    tenant.until_gone("-n refusing cm,secret web")?;
    let policy = json!({ "spec": {
        "matchConstraints": {
            "namespaceSelector": only_in("refusing"),
            "resourceRules": creations_of("apps", "deployments"),
        },
        "validations": [{ "expression": "false", "message": "frozen until Monday" }],
    } });
    let binding = json!({ "spec": { "policyName": "freeze", "validationActions": ["Deny"] } });
    tenant.apply(&[
        object(
            &format!("{ADMISSION} ValidatingAdmissionPolicy"),
            "freeze",
            policy,
        ),
        object(
            &format!("{ADMISSION} ValidatingAdmissionPolicyBinding"),
            "freeze",
            binding,
        ),
    ])?;
    let probe = samples::deployment("refusing/probe");
    tenant.until_admitted(&probe, false)?;
    let said = [
        "frozen until Monday",
        "it waits for refusing/deployment/web",
        "run this again",
    ];
    say(&tenant.refused("refusing/deploy/web -y", &said)?);
    ensure!(tenant.is_gone("-n refusing deploy,cm web")?);
    tenant.kubectl("delete validatingadmissionpolicybinding freeze")?;
    tenant.until_admitted(&probe, true)?;
    tenant.undelete("refusing/deploy/web -y", &["Created 2 objects."])?;
    ensure_chain(tenant, "refusing", "deploy,cm,secret web")
}

/// The command is killed between a StatefulSet's claim and the set, while a webhook holds that.
fn interruption(tenant: &Tenant) -> Result<()> {
    let set = samples::stateful_set("interrupted/db");
    tenant.apply(&[samples::volume("interrupted/data-db-0"), set])?;
    tenant.until("-n interrupted pvc data-db-0", |claim| {
        claim["status"]["phase"] == "Bound" && owners(claim).count() == 1
    })?;
    tenant.kubectl("-n interrupted delete sts db")?;
    tenant.until_gone("-n interrupted pvc data-db-0")?;
    let address = format!("127.0.0.1:{}", free_port());
    let hooks = json!({ "webhooks": [{
        "name": "hold.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": { "url": format!("https://{address}") },
        "namespaceSelector": only_in("interrupted"),
        "rules": creations_of("apps", "statefulsets"),
    }] });
    let kind = format!("{ADMISSION} ValidatingWebhookConfiguration");
    tenant.apply(&[object(&kind, "hold", hooks)])?;
    let probe = samples::stateful_set("interrupted/probe");
    tenant.until_admitted(&probe, false)?;

    let webhook = TcpListener::bind(address)?;
    webhook.set_nonblocking(true)?;
    let mut plugin =
        ServerProcess::spawn(&mut tenant.command("registry", "interrupted/sts/db -y"))?;
    let call = wait_for_blocking("the webhook is called", TIMEOUT, || {
        Ok(webhook.accept().ok())
    });
    plugin.kill()?;
    drop((call.map_err(|error| error.context(plugin.log()))?, webhook));
    let claim = tenant.get("-n interrupted pvc data-db-0")?;
    ensure!(owners(&claim).count() == 0 && tenant.is_gone("-n interrupted sts db")?);

    tenant.kubectl("delete validatingwebhookconfiguration hold")?;
    tenant.until_admitted(&probe, true)?;
    let said = ["Back from an earlier run: 1 object.", "Created 1 object."];
    tenant.undelete("interrupted/sts/db -y", &said)?;
    ensure_chain(tenant, "interrupted", "sts/db pvc/data-db-0")?;
    tenant.until("-n interrupted pvc", all_bound)?;
    let volume = tenant.get("pv interrupted-data-db-0")?;
    ensure!(volume["spec"]["claimRef"]["uid"] == *uid(&claim));
    Ok(())
}

fn install(tenant: &Tenant, definition: Value) -> Result<()> {
    let name = definition["metadata"]["name"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    tenant.apply(&[definition])?;
    tenant.until(&format!("{name} -A"), |_| true)
}

fn version_no_longer_served(tenant: &Tenant) -> Result<()> {
    let mut definition = samples::definition("Gadget");
    install(tenant, definition.clone())?;
    tenant.apply(&["versions/a", "versions/b"].map(|path| samples::custom("Gadget", path)))?;
    tenant.kubectl("-n versions delete gadgets --all")?;
    let mut old = definition["spec"]["versions"][0].clone();
    let mut new = old.clone();
    (old["served"], old["storage"], new["name"]) = (json!(false), json!(false), json!("v2"));
    let spec = json!({ "type": "object", "properties": { "size": { "type": "integer" } } });
    new["schema"]["openAPIV3Schema"] = json!({ "type": "object", "properties": { "spec": spec } });
    definition["spec"]["versions"] = json!([old, new]);
    tenant.apply(&[definition.clone()])?;
    wait_for_blocking("v1 is no longer served", TIMEOUT, || {
        let served = tenant.kubectl("get --raw /apis/example.com/v1")?;
        Ok((!served.contains("gadgets")).then_some(()))
    })?;
    let said = [
        "comes back as example.com/v2",
        r#"unknown field "spec.path""#,
    ];
    tenant.undelete("versions/gadget/a -y", &said)?;
    let back = tenant.kubectl("get --raw /apis/example.com/v2/namespaces/versions/gadgets/a")?;
    ensure!(back.contains(&i64::MAX.to_string()), "{back}");

    definition["spec"]["conversion"] = json!({ "strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"],
        "clientConfig": { "url": format!("https://127.0.0.1:{}", free_port()) },
    } });
    tenant.apply(&[definition])?;
    let said = ["example.com/v1 is no longer served, and only"];
    tenant.refused("versions/gadget/b -y", &said).map(drop)
}

fn definition_with_resources(tenant: &Tenant) -> Result<()> {
    install(tenant, samples::definition("Sprocket"))?;
    let paths = ["definition/a", "definition/b", "default/c"];
    tenant.apply(&paths.map(|path| samples::custom("Sprocket", path)))?;
    let owner = tenant.get("-n definition sprocket a")?;
    tenant.apply(&[owned(samples::settings("definition/a", "old"), &owner)])?;
    let before = tenant.get("crd sprockets.example.com")?;
    // The garbage collector may not know the new kind yet.
    tenant.kubectl("-n definition delete crd/sprockets.example.com cm/a --ignore-not-found")?;
    tenant.refused(
        "definition/sprocket/a -y",
        &["crd/sprockets.example.com first"],
    )?;
    tenant.undelete("crd/sprockets.example.com -y", &["Created 5 objects."])?;
    ensure!(tenant.get("crd sprockets.example.com")?["spec"] == before["spec"]);
    ensure!(items(&tenant.get("sprockets -A")?).count() == 3);
    ensure!(tenant.get("-n definition sprocket a")?["spec"] == owner["spec"]);
    ensure_chain(tenant, "definition", "sprocket,cm a")
}

fn terminating_namespace(tenant: &Tenant) -> Result<()> {
    let mut held = samples::settings("terminating/held", "old");
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    tenant.apply(&[held, samples::secret("terminating/a")])?;
    let before = tenant.revision()?;
    tenant.kubectl("delete namespace terminating --wait=false")?;
    tenant.until_gone("-n terminating secret a")?;
    let at = format!("namespace/terminating --at revision:{before}");
    for line in ["namespace/terminating", "terminating/secret/a", &at] {
        tenant.refused(&format!("{line} -y"), &["is still being deleted"])?;
    }
    Ok(())
}

fn taken_addresses(tenant: &Tenant) -> Result<()> {
    let mut service = samples::service("addresses/web");
    let spec = &mut service["spec"];
    (spec["type"], spec["externalTrafficPolicy"]) = (json!("LoadBalancer"), json!("Local"));
    spec["ports"] = json!([{ "name": "a", "port": 80 }, { "name": "b", "port": 81 }]);
    tenant.apply(&[service])?;
    let old = tenant.get("-n addresses svc web")?["spec"].take();
    tenant.kubectl("-n addresses delete svc web")?;
    let ports = json!([
        { "name": "a", "port": 1, "nodePort": old["ports"][1]["nodePort"] },
        { "name": "b", "port": 2, "nodePort": old["healthCheckNodePort"] },
    ]);
    let spec = json!({ "type": "NodePort", "clusterIP": old["clusterIP"], "ports": ports });
    tenant.apply(&[object(
        "Service",
        "addresses/newer",
        json!({ "spec": spec }),
    )])?;
    let said = tenant.undelete("addresses/svc/web -y", &["Created 1 object."])?;
    let new = tenant.get("-n addresses svc web")?["spec"].take();
    let address = new["clusterIP"].as_str().unwrap_or_default();
    ensure!(said.contains(&format!("now has {address}, ")), "{said}");
    ensure!(new["ports"][0] == old["ports"][0] && new["ports"][1] != old["ports"][1]);
    Ok(())
}

fn named_job_and_pod(tenant: &Tenant) -> Result<()> {
    tenant.until("-n named sa default", |_| true)?;
    let pod = object("Pod", "named/bare", samples::template("bare"));
    tenant.apply(&[samples::job("named/once"), pod])?;
    let before = tenant.revision()?;
    tenant.kubectl("-n named delete job/once pod/bare")?;
    // The namespace itself was not deleted.
    let line = format!("namespace/named --at revision:{before} -y");
    tenant.undelete(&line, &["it would run again", "Created 1 object;"])?;
    ensure!(tenant.is_gone("-n named job once")? && !tenant.is_gone("-n named pod bare")?);
    tenant.undelete("named/job/once -y", &["Created 1 object."])?;
    let job = tenant.get("-n named job once")?;
    tenant.until("-n named pods", |pods| {
        items(pods)
            .flat_map(owners)
            .any(|owner| owner["uid"] == *uid(&job))
    })
}

fn encrypted_objects(tenant: &Tenant) -> Result<()> {
    let template = json!({ "template": samples::template("a") });
    let hidden = |path| object("PodTemplate", path, template.clone());
    let plain = samples::settings("encrypted/a", "old");
    tenant.apply(&[hidden("encrypted/gone"), hidden("encrypted/kept"), plain])?;
    let line = format!(
        "namespace/encrypted --at revision:{} -y",
        tenant.revision()?
    );
    tenant.kubectl("-n encrypted delete podtemplate/gone cm/a")?;
    tenant.refused("encrypted/podtemplate/gone -y", &["is encrypted"])?;
    let said = tenant.refused(&line, &["encrypted/podtemplate/gone", "--skip-encrypted"])?;
    ensure!(!said.contains("podtemplate/kept") && tenant.is_gone("-n encrypted cm a")?);
    let said = ["Created 1 object; 1 did not come back."];
    tenant
        .undelete(&format!("{line} --skip-encrypted"), &said)
        .map(drop)
}

fn wrong_kubeconfig(tenant: &Tenant) -> Result<()> {
    tenant.apply(&[samples::settings("elsewhere/a", "old")])?;
    tenant.kubectl("delete namespace elsewhere --timeout=2m")?;
    let into = |cluster, flags| tenant.command(cluster, &format!("namespace/elsewhere {flags}"));
    tenant::run(into("missing", "-y"), false, &["cannot use --into"])?;
    tenant::run(into("ca.crt", "-y"), false, &["cannot use --into"])?;
    tenant::run(
        into("other", "-y"),
        false,
        &["is not the cluster of this store"],
    )?;
    ensure!(
        tenant
            .kubectl_with("other", "get namespace elsewhere", "")
            .is_err()
    );
    tenant::run(
        into("other", "-y --other-cluster"),
        true,
        &["Created 2 objects."],
    )?;
    tenant.kubectl_with("other", "-n elsewhere get cm a", "")?;
    ensure!(tenant.is_gone("namespace elsewhere")?);
    Ok(())
}
