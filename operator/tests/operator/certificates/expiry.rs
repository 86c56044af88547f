//! Tests authorities that end before their certificates, and what cert-manager leaves behind.

use ballast_operator::cluster::build::secret::authority_data;
use ballast_operator::tls::Credentials;
use serde_json::{Value, json};

use super::issuers::{Ca, DAY};
use super::{
    CERTIFICATES, acknowledge, converge_undisturbed, goes_on, is_set, let_pass, metric, new_store,
    now, provide,
};
use crate::support::world::{CLUSTERS, SECRETS, World};

async fn with_cert_manager(ca: &Ca, day: i64) -> World {
    with_members(1, ca, day).await
}

async fn with_members(replicas: usize, ca: &Ca, day: i64) -> World {
    let tls = json!({ "issuerRef": { "name": "own" }, "overlapSeconds": 60 });
    let world = new_store(|_| json!({ "replicas": replicas, "tls": tls }));
    ca.converge(&world, day).await;
    world
}

/// Makes the authority in every Secret one that ended yesterday.
fn expire(world: &World, ca: &Ca) -> Ca {
    let ended = ca.redated([-91, -1]);
    for name in world.kube.names(SECRETS) {
        let files = Credentials {
            trust: ended.0.trust.clone(),
            ..world.credentials(&name)
        };
        let change = json!({ "data": authority_data(&files) });
        world.kube.change(SECRETS, &name, change);
    }
    ended
}

fn days_left(world: &World) -> Vec<i64> {
    let days = |entry: &Value| {
        let end: jiff::Timestamp = entry["notAfter"].as_str().unwrap().parse().unwrap();
        (end.as_second() - now() + DAY / 2) / DAY
    };
    let all = world.cluster()["status"]["certificates"].clone();
    all.as_array().unwrap().iter().map(days).collect()
}

fn issued(world: &World) -> Vec<String> {
    let mut names = [SECRETS, CERTIFICATES]
        .map(|it| world.kube.names(it))
        .concat();
    names.retain(|name| name.ends_with("-issued"));
    names
}

#[tokio::test]
async fn a_certificate_that_outlives_its_chain_is_reported_at_once_and_degrades_near_the_end() {
    let (long, short) = ([-1, 3650], [-1, 89]);
    for (ca, days, degraded) in [
        (Ca::root(short), 89, "False AsExpected"),
        (Ca::root(long).intermediate(short), 89, "False AsExpected"),
        (Ca::root(short).intermediate(long), 89, "False AsExpected"),
        (Ca::root([-85, 5]), 5, "True CertificateExpiring"),
    ] {
        let world = new_store(|world| ca.provide_all(world));
        world.converge().await;
        assert_eq!(days_left(&world), [days; 5]);
        assert_eq!(
            world.status_and_reason("CertificateWarning"),
            "True OutlivesAuthority"
        );
        assert!(world.message().contains("authority"), "{}", world.message());
        assert_eq!(world.status_and_reason("Degraded"), degraded);
    }
}

#[tokio::test]
async fn cert_managers_renewed_authority_comes_into_use_in_time_with_one_restart_of_a_client() {
    let old = Ca::root([-62, 28]);
    for (replicas, new) in [(3, Ca::root([-2, 88])), (1, old.redated([-2, 88]))] {
        let world = with_members(replicas, &old, -62).await;
        let (pods, running) = (world.pod_uids(), world.credentials("sample-client"));
        assert!(!new.serve(&world, -3), "the authority was not renewed yet");
        assert!(!is_set(&world, "ClientRestartNeeded"));

        new.converge(&world, 0).await;
        assert_eq!(
            world.status_and_reason("ClientRestartNeeded"),
            "True RotatingAuthority"
        );
        assert!(
            world
                .event_reasons()
                .contains(&"RotatingAuthority".to_owned())
        );
        assert_eq!(metric(&world), 1);
        let served = world.credentials("sample-0-tls");
        let_pass(&world, 20);
        converge_undisturbed(&world).await;
        assert_eq!(world.credentials("sample-0-tls"), served);
        assert!(goes_on(&world, &running));

        let restarted = world.credentials("sample-client");
        let_pass(&world, 2);
        converge_undisturbed(&world).await;
        assert_ne!(world.credentials("sample-0-tls"), served);
        assert!(goes_on(&world, &restarted));
        let_pass(&world, 1);
        converge_undisturbed(&world).await;
        world.assert_up_to_date();
        assert_eq!(days_left(&world), vec![88; replicas + 4]);
        assert_eq!((metric(&world), world.pod_uids()), (0, pods));
    }
}

#[tokio::test]
async fn a_renewal_goes_on_once_the_user_says_that_clients_have_restarted() {
    let world = with_cert_manager(&Ca::root([-62, 28]), -62).await;
    Ca::root([-2, 88]).converge(&world, 0).await;
    let running = world.credentials("sample-0-tls");
    acknowledge(&world);
    let_pass(&world, 1);
    converge_undisturbed(&world).await;
    assert_ne!(world.credentials("sample-0-tls"), running);
    assert!(!is_set(&world, "ClientRestartNeeded"));
}

#[tokio::test]
async fn a_change_of_issuer_takes_only_the_overlap() {
    let world = with_cert_manager(&Ca::root([-1, 3650]), 0).await;
    let running = world.credentials("sample-0-tls");
    world.edit(json!({ "tls": { "issuerRef": { "name": "other" } } }));
    Ca::root([-1, 3650]).converge(&world, 0).await;
    assert_eq!(world.credentials("sample-0-tls").key, running.key);
    let_pass(&world, 1);
    converge_undisturbed(&world).await;
    assert_ne!(world.credentials("sample-0-tls").key, running.key);
}

#[tokio::test]
async fn a_store_whose_authority_has_ended_takes_a_new_one_without_an_overlap() {
    let (old, new) = (Ca::root([-80, 10]), Ca::root([-1, 3650]));
    let users = new_store(|world| old.provide_all(world));
    users.converge().await;
    let managed = with_cert_manager(&old, -80).await;
    for world in [users, managed] {
        let pods = world.pod_uids();
        expire(&world, &old);
        world.converge().await;
        assert_eq!(
            world.status_and_reason("Degraded"),
            "True CertificateInvalid"
        );
        assert!(world.message().contains("expired"), "{}", world.message());
        new.provide_all(&world);
        new.converge(&world, 0).await;
        world.assert_up_to_date();
        assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
        assert_eq!(world.credentials("sample-client").trust, new.0.trust);
        assert_eq!(world.pod_uids(), pods);
    }
}

#[tokio::test]
async fn a_certificate_from_a_clock_that_is_slightly_ahead_is_waited_for() {
    let ca = Ca::root([-1, 3650]);
    let world = new_store(|world| ca.provide_all(world));
    for (ahead_secs, degraded) in [(590, "False AsExpected"), (DAY, "True CertificateInvalid")] {
        provide(&world, "c", &ca.issue("root", &[], now() + ahead_secs));
        world.converge().await;
        assert_eq!(world.status_and_reason("Degraded"), degraded);
        assert!(world.kube.get(SECRETS, "sample-client").is_none());
    }
}

#[tokio::test]
async fn deleted_copies_of_cert_managers_secrets_alarm_nobody() {
    let world = with_cert_manager(&Ca::root([-1, 3650]), 0).await;
    let client = world.credentials("sample-client");
    for name in world.kube.names(SECRETS) {
        if !name.ends_with("-issued") {
            world.kube.force_delete(SECRETS, &name);
        }
    }
    world.converge().await;
    world.assert_up_to_date();
    assert!(goes_on(&world, &client));
    assert!(!is_set(&world, "ClientRestartNeeded"));
}

#[tokio::test]
async fn cert_managers_objects_go_with_their_holder_their_issuer_and_their_store() {
    let ca = Ca::root([-1, 3650]);
    for edit in [
        Some(json!({ "tls": { "issuerRef": null } })),
        Some(json!({ "tls": { "mode": "Disabled" } })),
        None,
    ] {
        let world = with_cert_manager(&ca, 0).await;
        for (clients, objects) in [(json!([{ "name": "a" }]), 10), (Value::Null, 8)] {
            world.edit(json!({ "clients": clients }));
            ca.converge(&world, 0).await;
            assert_eq!(issued(&world).len(), objects);
        }
        match edit {
            Some(edit) => world.edit(edit),
            None => world.kube.delete(CLUSTERS, "sample"),
        }
        world.converge().await;
        assert_eq!(issued(&world), [""; 0]);
    }
}
