//! Tests certificates through the whole pipeline: at no step may a handshake fail.

mod expiry;
mod intermediates;
mod issuers;
mod retention;

use ballast_operator::clock;
use ballast_operator::cluster::build::secret::authority_data;
use ballast_operator::store::Scheme;
use ballast_operator::tls::{self, BACKUP_NAME, Credentials, MEMBER_NAME, OPERATOR_NAME, Subject};
use serde_json::{Value, json};

use self::issuers::DAY;
use crate::support::fake_store::handshake;
use crate::support::report;
use crate::support::world::{SECRETS, World};

const CERTIFICATES: &str = "apis/cert-manager.io/v1/namespaces/default/certificates";
const HOSTS: &[&str] = &["*.sample.default.svc", "sample-client.default.svc"];

fn now() -> i64 {
    clock::now().0.as_second()
}

fn issue(authority: &Credentials, name: &str, hosts: &[&str], age_secs: i64) -> Credentials {
    let subject = Subject {
        common_name: name.to_owned(),
        hosts: hosts.iter().map(ToString::to_string).collect(),
        validity_secs: 90_000,
    };
    tls::issue(authority, &subject, now() - age_secs).unwrap()
}

fn provide(world: &World, name: &str, files: &Credentials) {
    world.kube.put(
        SECRETS,
        json!({ "metadata": { "name": name }, "data": authority_data(files) }),
    );
}

/// Creates Secrets as a user would, and returns the spec that uses them.
fn provide_all(world: &World, authority: &Credentials) -> Value {
    provide(world, "m", &issue(authority, MEMBER_NAME, HOSTS, 0));
    for (secret, name) in [("o", OPERATOR_NAME), ("b", BACKUP_NAME), ("c", "root")] {
        provide(world, secret, &issue(authority, name, &[], 0));
    }
    let secrets = json!({ "member": "m", "operator": "o", "backup": "b", "client": "c" });
    json!({ "tls": { "overlapSeconds": 0, "secrets": secrets } })
}

/// Converges, and checks that no member restarts and that every holder can always connect.
async fn converge_undisturbed(world: &World) {
    let pods = world.pod_uids();
    world
        .converge_checking(|| {
            let members = world.store.state().loaded.clone();
            for (host, member) in &members {
                for (secret, name) in [
                    ("sample-client", "root"),
                    ("sample-operator-tls", OPERATOR_NAME),
                    ("sample-0-tls", MEMBER_NAME),
                ] {
                    handshake(&world.credentials(secret), name, member, host).unwrap();
                }
            }
        })
        .await;
    assert_eq!(world.pod_uids(), pods);
}

fn can_connect(world: &World, client: &Credentials, name: &str) -> bool {
    let member = world.credentials("sample-0-tls");
    let client = Credentials {
        trust: member.trust.clone(),
        ..client.clone()
    };
    handshake(&client, name, &member, "sample-client.default.svc").is_ok()
}

/// Whether a client that does not read its files again can connect to every member.
fn goes_on(world: &World, client: &Credentials) -> bool {
    let members = world.store.state().loaded.clone();
    let mut members = members.iter();
    members.all(|(host, member)| handshake(client, "root", member, host).is_ok())
}

/// A store with TLS that the operator has not seen yet.
fn new_store(spec: impl FnOnce(&World) -> Value) -> World {
    let world = World::new();
    let mut spec = spec(&world);
    spec["version"] = json!("0.7.0");
    world.apply(spec);
    let update = json!({ "soakSeconds": 0 });
    world.edit(json!({ "backup": null, "update": update }));
    world.store.set_report(Some(report()));
    world
}

/// Makes the times that a rotation has recorded older.
fn let_pass(world: &World, days: i64) {
    for name in world.kube.names(SECRETS) {
        let secret = world.kube.get(SECRETS, &name).unwrap();
        for key in ["ballast.dev/authority-since", "ballast.dev/previous-until"] {
            if let Some(time) = secret["metadata"]["annotations"][key].as_str() {
                let older = (time.parse::<i64>().unwrap() - days * DAY).to_string();
                let change = json!({ "metadata": { "annotations": { key: older } } });
                world.kube.change(SECRETS, &name, change);
            }
        }
    }
}

/// Runs the command that `ClientRestartNeeded` gives.
fn acknowledge(world: &World) {
    let message = world.condition("ClientRestartNeeded")["message"].to_string();
    let (_, command) = message.split_once("`kubectl annotate secret ").unwrap();
    let (secret, key) = command
        .split_once("- -n default`")
        .unwrap()
        .0
        .split_once(' ')
        .unwrap();
    let change = json!({ "metadata": { "annotations": { key: null } } });
    world.kube.change(SECRETS, secret, change);
}

fn is_set(world: &World, condition: &str) -> bool {
    world.condition(condition)["status"] == "True"
}

/// The gauge that says whether clients must restart.
fn metric(world: &World) -> u8 {
    let all = world.ctx.metrics.render();
    let mut lines = all.lines();
    let line = lines.find(|it| it.starts_with("ballast_operator_cluster_client_restart_needed"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn each_client_gets_a_secret_that_fits_kube_apiserver_and_hypershift() {
    let clients = json!([{ "name": "tenant" }, { "name": "spy", "commonName": MEMBER_NAME }]);
    let world = World::replicated(json!({ "clients": clients })).await;
    assert!(can_connect(
        &world,
        &world.credentials("sample-client-tenant"),
        "tenant"
    ));
    let data = &world.kube.get(SECRETS, "sample-client").unwrap()["data"];
    for (ours, theirs) in [
        ("ca.crt", "etcd-client-ca.crt"),
        ("tls.crt", "etcd-client.crt"),
        ("tls.key", "etcd-client.key"),
    ] {
        assert!(
            data[ours].is_string() && data[ours] == data[theirs],
            "{ours}"
        );
    }
    assert!(data["endpoints"].is_string());
    assert!(world.kube.get(SECRETS, "sample-client-spy").is_none());
    world.edit(json!({ "clients": null }));
    world.converge().await;
    assert!(world.kube.get(SECRETS, "sample-client-tenant").is_none());
}

#[tokio::test]
async fn a_certificate_is_renewed_in_place_after_two_thirds_of_its_life() {
    let world = World::replicated(json!({})).await;
    for (age_secs, renewed) in [(55_000, false), (61_000, true)] {
        let aged = issue(
            &world.credentials("sample-ca"),
            MEMBER_NAME,
            HOSTS,
            age_secs,
        );
        world.kube.change(
            SECRETS,
            "sample-1-tls",
            json!({ "data": authority_data(&aged) }),
        );
        converge_undisturbed(&world).await;
        assert_eq!(world.credentials("sample-1-tls") != aged, renewed);
    }
}

#[tokio::test]
async fn a_new_authority_is_used_only_after_the_overlap_and_the_old_one_is_then_distrusted() {
    let world = World::replicated(json!({})).await;
    let (client, member) = (
        world.credentials("sample-client"),
        world.credentials("sample-1-tls"),
    );
    world.edit(json!({ "tls": { "authorityGeneration": 1 } }));
    converge_undisturbed(&world).await;
    assert_eq!(
        world.status_and_reason("Progressing"),
        "True RotatingAuthority"
    );
    assert_eq!(
        world.credentials("sample-1-tls").certificate,
        member.certificate
    );
    assert!(can_connect(&world, &client, "root"));

    world.edit(json!({ "tls": { "overlapSeconds": 0 } }));
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
    assert!(!can_connect(&world, &client, "root"));
}

#[tokio::test]
async fn deleted_secrets_are_replaced_without_a_restart() {
    let world = World::replicated(json!({ "tls": { "overlapSeconds": 0 } })).await;
    let pods = world.pod_uids();
    world.kube.force_delete(SECRETS, "sample-ca");
    converge_undisturbed(&world).await;
    for name in world.kube.names(SECRETS) {
        world.kube.force_delete(SECRETS, &name);
    }
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn a_store_moves_to_the_users_certificates_and_back() {
    let world = World::replicated(json!({})).await;
    let authority = tls::new_authority("own", now()).unwrap();
    world.edit(provide_all(&world, &authority));
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
    assert_eq!(world.credentials("sample-2-tls"), world.credentials("m"));
    assert_eq!(world.credentials("sample-ca").key, "");

    world.edit(json!({ "tls": { "secrets": null } }));
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
    assert!(!can_connect(&world, &world.credentials("c"), "root"));
}

#[tokio::test]
async fn a_broken_certificate_is_named_and_never_reaches_a_member() {
    let world = World::replicated(json!({})).await;
    let [authority, other] = ["own", "other"].map(|name| tls::new_authority(name, now()).unwrap());
    world.edit(provide_all(&world, &authority));
    world.converge().await;
    let good = world.credentials("m");
    for (broken, cause) in [
        (
            issue(&authority, "etcd", HOSTS, 0),
            "must be ballast-member",
        ),
        (
            issue(&authority, MEMBER_NAME, &HOSTS[..1], 0),
            "the server sample-client",
        ),
        (issue(&authority, MEMBER_NAME, HOSTS, 100_000), "Expired"),
        (
            Credentials {
                key: other.key,
                ..good.clone()
            },
            "tls.key cannot be used",
        ),
        (
            Credentials {
                trust: other.trust,
                ..good.clone()
            },
            "under ca.crt",
        ),
        (
            Credentials {
                trust: String::new(),
                ..good.clone()
            },
            "ca.crt holds no certificate",
        ),
    ] {
        provide(&world, "m", &broken);
        world.converge().await;
        assert_eq!(
            world.status_and_reason("Degraded"),
            "True CertificateInvalid"
        );
        assert!(world.message().contains(cause), "{}", world.message());
        assert_eq!(world.credentials("sample-0-tls"), good);
    }
    let [trust, certificate, key] = [good.trust, good.certificate, good.key]
        .map(|pem| format!("\u{feff}{}", pem.trim().replace('\n', "\r\n")));
    provide(
        &world,
        "m",
        &Credentials {
            trust,
            certificate,
            key,
        },
    );
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
}

#[tokio::test]
async fn cert_manager_is_asked_for_every_certificate() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "tls": { "issuerRef": { "name": "own" }, "overlapSeconds": 0 } }));
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Progressing"),
        "True WaitingForCertificate"
    );
    let authority = tls::new_authority("own", now()).unwrap();
    for name in world.kube.names(CERTIFICATES) {
        let spec = &world.kube.get(CERTIFICATES, &name).unwrap()["spec"];
        let hosts: Vec<_> = spec["dnsNames"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(Value::as_str)
            .collect();
        let issued = issue(&authority, spec["commonName"].as_str().unwrap(), &hosts, 0);
        provide(&world, spec["secretName"].as_str().unwrap(), &issued);
        converge_undisturbed(&world).await;
    }
    world.assert_up_to_date();
    assert_eq!(world.credentials("sample-client").trust, authority.trust);
}

#[tokio::test]
async fn a_plain_store_stays_plain_until_its_owner_converts_it() {
    let world = World::replicated(json!({ "tls": { "mode": "Disabled" } })).await;
    for (edit, encrypted, peers_use_tls) in [
        (json!({ "tls": null }), "False Plaintext", false),
        (
            json!({ "tls": { "mode": "Enabled" } }),
            "False PlaintextAllowed",
            true,
        ),
        (
            json!({ "tls": { "plaintext": "Refused" } }),
            "True MutualTLS",
            true,
        ),
        (json!({ "tls": null }), "True MutualTLS", true),
        (
            json!({ "tls": { "mode": "Disabled" } }),
            "False Plaintext",
            false,
        ),
    ] {
        world.edit(edit);
        world
            .converge_checking(|| assert_eq!(world.condition("Ready")["status"], "True"))
            .await;
        world.assert_up_to_date();
        assert_eq!(world.status_and_reason("Encrypted"), encrypted);
        assert!(
            world
                .store
                .state()
                .members
                .iter()
                .all(|m| (m.scheme() == Scheme::Https) == peers_use_tls)
        );
    }
    assert_eq!(world.kube.names(SECRETS), ["sample-client"]);
}

#[tokio::test]
async fn a_secret_of_another_owner_is_left_alone() {
    let world = World::replicated(json!({})).await;
    let theirs = tls::new_authority("theirs", now()).unwrap();
    provide(&world, "sample-client-a", &theirs);
    for (clients, degraded) in [
        (json!([{ "name": "a" }]), "True NameTaken"),
        (Value::Null, "False AsExpected"),
    ] {
        world.edit(json!({ "clients": clients }));
        world.converge().await;
        assert_eq!(world.status_and_reason("Degraded"), degraded);
        assert_eq!(world.credentials("sample-client-a"), theirs);
    }
}

#[tokio::test]
async fn a_new_authority_in_one_of_the_users_secrets_waits_for_the_overlap() {
    let world = World::replicated(json!({})).await;
    let [old, new] = ["old", "new"].map(|name| tls::new_authority(name, now()).unwrap());
    world.edit(provide_all(&world, &old));
    world.converge().await;
    let served = || world.credentials("sample-1-tls").certificate;
    let before = served();
    world.edit(json!({ "tls": { "overlapSeconds": 3600 } }));
    provide(&world, "m", &issue(&new, MEMBER_NAME, HOSTS, 0));
    converge_undisturbed(&world).await;
    assert_eq!(served(), before);
    world.edit(json!({ "tls": { "overlapSeconds": 0 } }));
    converge_undisturbed(&world).await;
    assert_eq!(served(), world.credentials("m").certificate);
}
