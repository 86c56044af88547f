//! Tests which clients a store accepts when an intermediate authority signs its certificates.

use serde_json::json;

use super::issuers::Ca;
use super::{can_connect, converge_undisturbed, goes_on, is_set, let_pass, new_store, now};
use crate::support::world::{SECRETS, World};

const YEARS: [i64; 2] = [-1, 3650];

fn accepts_clients_of(world: &World, ca: &Ca) -> bool {
    can_connect(world, &ca.issue("root", &[], now()), "root")
}

#[tokio::test]
async fn a_new_store_accepts_the_clients_of_its_own_intermediate_only() {
    let root = Ca::root(YEARS);
    let (own, other) = (root.intermediate(YEARS), root.intermediate(YEARS));
    let world = new_store(|world| own.provide_all(world));
    for _ in 0..2 {
        world.converge().await;
        world.assert_up_to_date();
        assert!(accepts_clients_of(&world, &own));
        assert!(!accepts_clients_of(&world, &other) && !accepts_clients_of(&world, &root));
        assert!(!is_set(&world, "CertificateWarning") && !is_set(&world, "ClientRestartNeeded"));
        // OpenSSL's clients follow a chain to its root.
        let client = world.credentials("sample-client");
        assert!(client.trust.contains(&root.0.certificate));
        world.kube.force_delete(SECRETS, "sample-ca");
    }
}

#[tokio::test]
async fn a_renewed_intermediate_needs_no_restart_of_clients() {
    let root = Ca::root(YEARS);
    let (old, new) = (root.intermediate(YEARS), root.intermediate(YEARS));
    let world = new_store(|world| old.provide_all(world));
    world.converge().await;
    let trust = world.credentials("sample-client").trust;
    new.provide_all(&world);
    for _ in 0..3 {
        converge_undisturbed(&world).await;
        assert!(!is_set(&world, "ClientRestartNeeded"));
        let mut running = world.credentials("sample-client");
        running.trust.clone_from(&trust);
        assert!(goes_on(&world, &running));
        let_pass(&world, 1);
    }
    world.assert_up_to_date();
    assert!(accepts_clients_of(&world, &new) && !accepts_clients_of(&world, &old));
}

#[tokio::test]
async fn an_existing_store_keeps_trusting_the_root_with_a_warning_until_its_owner_chooses() {
    let root = Ca::root(YEARS);
    let (own, other) = (root.intermediate(YEARS), root.intermediate(YEARS));
    let world = new_store(|world| own.provide_all(world));
    world.edit(json!({ "tls": { "trust": "Root", "overlapSeconds": 0 } }));
    world.converge().await;
    assert!(!is_set(&world, "CertificateWarning"));

    // As release 7e08721 leaves a store.
    let unknown = json!({ "ballast.dev/trust": null, "ballast.dev/authority-source": null });
    let change = json!({ "metadata": { "annotations": unknown } });
    world.kube.change(SECRETS, "sample-ca", change);
    world.edit(json!({ "tls": { "trust": null } }));
    let member = world.credentials("sample-0-tls");
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
    assert_eq!(world.credentials("sample-0-tls"), member);
    assert!(accepts_clients_of(&world, &other));
    assert_eq!(
        world.status_and_reason("CertificateWarning"),
        "True TrustsWholeRoot"
    );

    world.edit(json!({ "tls": { "trust": "Issuer" } }));
    converge_undisturbed(&world).await;
    assert!(accepts_clients_of(&world, &own) && !accepts_clients_of(&world, &other));
    assert!(!is_set(&world, "CertificateWarning"));
}
