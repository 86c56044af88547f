//! Tests that a store with `spec.auth` keeps the accounts that a released operator has given it.
//!
//! The store was created with the clients `kept` and `removed`, and dumped after the second had
//! been taken out of its spec.

use ballast_operator::crd::Access;
use ballast_operator::store::accounts::{AccountChange, Accounts, Permission};
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::jump::{OlderStore, TODAY};
use super::{SIXTH_WITH_AUTH, text};
use crate::support::auth_service;
use crate::support::world::{SECRETS, World};

/// What `etcdctl -w json` has printed for the store's authentication, and for each user and role.
const ACCOUNTS: &str = include_str!("../../released/0.5.0/accounts.json");

/// The store, hibernated by today's operator and given today's version.
async fn hibernated(dump: &str) -> World {
    let world = OlderStore::load(dump, "sample").world;
    world.store.state().accounts = recorded_accounts();
    world.edit(json!({ "replicas": 0 }));
    world.settle().await;

    world.store.state().release = Some(TODAY.to_owned());
    world.edit(json!({ "version": TODAY }));
    world
}

#[tokio::test]
async fn a_store_with_authentication_wakes_with_its_accounts() {
    let world = hibernated(&dump_of_today()).await;
    world.edit(json!({ "replicas": 3 }));
    world.converge().await;

    world.assert_up_to_date();
    let (accounts, before) = (world.store.state().accounts.clone(), recorded_accounts());
    assert!(accounts.enabled);
    assert_eq!(accounts.users, before.users);
    assert_eq!(
        accounts.roles["ballast.dev/kept"],
        before.roles["ballast.dev/kept"]
    );

    assert!(world.kube.get(SECRETS, "sample-client-removed").is_none());
    assert_eq!(
        world.status_and_reason("Authenticated"),
        "True AccountsMatch"
    );
    assert_eq!(world.condition("AuthWarning"), Value::Null);
}

#[tokio::test]
async fn older_accounts_do_not_revive_a_client_that_an_earlier_release_removed() {
    let world = hibernated(&dump_of_today()).await;

    // The store wakes with two more users, as after a restore. Neither has a role, so only the
    // recorded status tells the removed client from the stranger.
    for user in ["removed", "stranger"] {
        let change = AccountChange::AddUser(user.to_owned());
        auth_service::apply(&mut world.store.state().accounts, change).unwrap();
    }
    world.edit(json!({ "replicas": 3 }));
    world.converge().await;

    world.assert_up_to_date();
    let users: Vec<String> = world.store.state().accounts.users.keys().cloned().collect();
    assert_eq!(users, ["kept", "root", "stranger"]);
}

/// The operator forgets a removed client once its certificate has expired, so this moves the
/// removal to the present.
fn dump_of_today() -> String {
    let recorded = r#"removedTime: "2027-01-02T12:41:52Z""#;
    assert!(SIXTH_WITH_AUTH.contains(recorded));

    let now = json!(ballast_operator::clock::now());
    SIXTH_WITH_AUTH.replace(recorded, &format!("removedTime: {now}"))
}

fn recorded_accounts() -> Accounts {
    let printed: Value = serde_json::from_str(ACCOUNTS).unwrap();
    let mut accounts = Accounts {
        enabled: printed["status"]["enabled"] == true,
        ..Accounts::default()
    };

    for (name, user) in printed["users"].as_object().unwrap() {
        let roles = user["roles"].as_array().unwrap().iter();
        let roles = roles.map(|role| text(role).to_owned()).collect();
        accounts.users.insert(name.clone(), roles);
    }
    for (name, role) in printed["roles"].as_object().unwrap() {
        let granted = role["perm"].as_array().into_iter().flatten();
        accounts
            .roles
            .insert(name.clone(), granted.map(permission).collect());
    }
    accounts
}

/// etcdctl prints keys in base64, and omits the type 0.
fn permission(printed: &Value) -> Permission {
    let bytes = |field: &str| ByteString::deserialize(&printed[field]).unwrap().0;
    Permission {
        access: match printed["permType"].as_u64() {
            None => Access::Read,
            Some(1) => Access::Write,
            Some(_) => Access::ReadWrite,
        },
        key: bytes("key"),
        range_end: bytes("range_end"),
    }
}
