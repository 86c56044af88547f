//! Tests `spec.auth` and the clients' permissions: objects, conditions and refusals.
//!
//! Not here: crashes, restores and random edits of the accounts, which `tests/sim` covers.

mod by_default;

use ballast_operator::store::accounts::{AccountChange, Accounts};
use kube::core::cel::validate_cel;
use serde_json::{Value, json};

use crate::in_place::from_bucket;
use crate::support::printed::assert_commands_parse;
use crate::support::world::{CLUSTERS, SECRETS, World};
use crate::support::{auth_service, cluster_with, merge, report};

fn client(name: &str, prefix: &str) -> Value {
    json!({ "name": name, "permissions": [{ "prefix": prefix, "access": "ReadWrite" }] })
}

/// A store of one member with authentication and two clients, and `change` merged into its spec.
async fn shared(change: Value) -> World {
    let mut spec = json!({
        "version": "0.7.0",
        "backup": null,
        "compaction": { "mode": "Periodic", "retention": "5m" },
        "auth": { "mode": "Enabled" },
        "clients": [client("a", "/a/"), client("b", "/b/")],
    });
    merge(&mut spec, change);

    let world = World::new();
    world.store.set_report(Some(report()));
    world.apply(spec);
    world.converge().await;
    world
}

impl World {
    fn accounts(&self) -> Accounts {
        self.store.state().accounts.clone()
    }

    fn by_hand(&self, change: AccountChange) {
        auth_service::apply(&mut self.store.state().accounts, change).unwrap();
    }

    fn give_new_role(&self, user: &str, role: &str) {
        let (user, role) = (user.to_owned(), role.to_owned());
        self.by_hand(AccountChange::AddRole(role.clone()));
        self.by_hand(AccountChange::GrantRole { user, role });
    }

    async fn change_to(&self, spec: Value) {
        self.edit(spec);
        self.converge().await;
    }

    /// Lets the store start closed on these accounts, as it does after a restore.
    async fn wake_with(&self, accounts: Accounts) {
        self.change_to(json!({ "replicas": 0 })).await;
        self.store.state().accounts = accounts;
        self.change_to(json!({ "replicas": 1 })).await;
    }

    #[track_caller]
    fn assert_says(&self, type_: &str, state: &str, fragment: &str) {
        let condition = self.condition(type_);
        let message = condition["message"].as_str().expect(type_);
        assert_eq!(self.status_and_reason(type_), state, "{message}");
        assert!(message.contains(fragment), "{message}");
        assert_commands_parse(message);
    }
}

/// A store that was open when its two clients got their certificates, and has no `spec.auth`.
async fn open_with_limited_clients() -> World {
    let world = shared(json!({ "auth": { "mode": "Disabled" } })).await;
    world.change_to(json!({ "auth": null })).await;
    world
}

#[tokio::test]
async fn only_the_first_pod_of_a_new_store_awaits_the_accounts() {
    let world = shared(json!({})).await;
    world.assert_up_to_date();
    world.assert_says("Authenticated", "True AccountsMatch", "limited");
    assert_eq!(world.condition("AuthWarning"), Value::Null);
    let awaited = world.flag("sample-0", "--await-role").unwrap();
    assert!(world.accounts().roles.contains_key(&awaited));

    world.store.calls();
    world.change_to(json!({ "replicas": 3 })).await;
    assert_eq!(world.flag("sample-1", "--await-role"), None);
    assert!(world.store.calls().is_empty());
}

#[tokio::test]
async fn a_closed_store_is_opened_by_disabled_and_not_by_a_reverted_manifest() {
    let world = shared(json!({ "clients": [{ "name": "a" }] })).await;
    world.assert_says(
        "Ready",
        "False AuthRefused",
        "neither permissions nor a user",
    );
    world.assert_says("Authenticated", "False AwaitingAccounts", "refuse");
    assert_eq!(world.accounts(), Accounts::default());

    world.change_to(json!({ "auth": null })).await;
    world.assert_says("Degraded", "True AuthRefused", "spec.auth was removed");

    world
        .change_to(json!({ "auth": { "mode": "Disabled" } }))
        .await;
    world.assert_up_to_date();
    world.assert_says(
        "Authenticated",
        "False OpenToAllClients",
        "as spec.auth asks",
    );
}

#[tokio::test]
async fn a_serving_store_says_that_it_is_open_and_is_closed_without_a_restart() {
    let world = open_with_limited_clients().await;
    let gauge =
        |value| format!(r#"open_to_all_clients{{name="sample",namespace="default"}} {value}"#);
    world.assert_up_to_date();
    world.assert_says("Authenticated", "False OpenToAllClients", "all keys");
    world.assert_says("AuthWarning", "True PermissionsNotApplied", "Enabled");
    assert!(world.ctx.metrics.render().contains(&gauge(1)));
    assert_eq!(world.accounts(), Accounts::default());

    let pods = world.pod_uids();
    world
        .change_to(json!({ "auth": { "mode": "Enabled" } }))
        .await;
    assert!(world.ctx.metrics.render().contains(&gauge(0)));
    assert_eq!(world.pod_uids(), pods);

    // A reverted manifest deletes no user, and cannot take the certificates away.
    let accounts = world.accounts();
    let reverted = json!({ "auth": null, "clients": null, "tls": { "mode": "Disabled" } });
    world.change_to(reverted).await;
    world.assert_says("Authenticated", "True EnabledUnmanaged", "restore");
    world.assert_says("AuthWarning", "True PermissionsNotApplied", "removed");
    world.assert_says("Degraded", "True InvalidSpec", "keeping TLS");
    assert_eq!((world.accounts(), world.pod_uids()), (accounts, pods));
}

#[tokio::test]
async fn a_store_that_could_not_be_closed_is_not_changed() {
    let disabled = json!({ "mode": "Disabled" });
    let world = shared(json!({ "auth": disabled, "tls": disabled })).await;
    world
        .change_to(json!({ "auth": { "mode": "Enabled" }, "tls": null }))
        .await;
    world.assert_says("Degraded", "True AuthRefused", "plain text");
    assert_eq!(world.accounts(), Accounts::default());
}

#[tokio::test]
async fn a_strangers_user_is_reported_and_kept_until_it_is_handed_over() {
    let world = shared(json!({})).await;
    world.by_hand(AccountChange::AddUser("c".to_owned()));
    world.give_new_role("c", "own");

    // The clash does not keep the removed clients in.
    let clash = json!({ "clients": [client("c", "/c/")] });
    world.change_to(clash.clone()).await;
    world.assert_says(
        "Degraded",
        "True AuthRefused",
        "grant-role c ballast.dev/c`",
    );
    assert!(world.accounts().users.keys().eq(["c", "root"]));

    world.change_to(json!({ "clients": null })).await;
    world.assert_says("AuthWarning", "True UserRemains", "user delete c`");
    assert!(world.accounts().users["c"].iter().eq(["own"]));

    world.change_to(clash).await;
    world.give_new_role("c", "ballast.dev/c");
    world.converge().await;
    world.assert_up_to_date();
    assert!(world.accounts().users["c"].iter().eq(["ballast.dev/c"]));
    assert!(world.accounts().roles.contains_key("own"));
}

#[tokio::test]
async fn a_deleted_role_comes_back_and_omitted_permissions_stay() {
    let world = shared(json!({})).await;
    let accounts = world.accounts();

    world.by_hand(AccountChange::DeleteRole("ballast.dev/a".to_owned()));
    world.by_hand(AccountChange::GrantRole {
        user: "a".to_owned(),
        role: "root".to_owned(),
    });
    world.by_hand(AccountChange::Disable);
    world.converge().await;
    assert_eq!(world.accounts(), accounts);

    world
        .change_to(json!({ "clients": [client("a", "/a/"), { "name": "b" }] }))
        .await;
    world.assert_says("Degraded", "True AuthRefused", r#""b" would be locked out"#);
    assert_eq!(world.accounts(), accounts);
}

#[tokio::test]
async fn a_store_wakes_closed_and_its_earlier_confirmation_does_not_open_it() {
    let world = shared(json!({})).await;
    let before = world.accounts();

    world.wake_with(before.clone()).await;
    let awaited = world.flag("sample-0", "--await-role").unwrap();
    assert!(!before.roles.contains_key(&awaited));
    world.assert_up_to_date();
}

#[tokio::test]
async fn accounts_from_before_a_hand_over_revive_no_removed_client_and_keep_nobody_waiting() {
    let world = shared(json!({ "clients": null })).await;
    let add_by_hand = |user: &str| {
        world.by_hand(AccountChange::AddUser(user.to_owned()));
        world.give_new_role(user, user);
    };
    ["a", "b", "own"].into_iter().for_each(add_by_hand);
    let backup = world.accounts();

    world.give_new_role("a", "ballast.dev/a");
    world.give_new_role("b", "ballast.dev/b");
    let handed_over = [
        client("a", "/a/"),
        client("b", "/b/"),
        json!({ "name": "own" }),
    ];
    let store = json!({ "clients": handed_over });
    world.change_to(store).await;

    add_by_hand("late");
    world
        .change_to(json!({ "clients": [client("a", "/a/"), { "name": "late" }] }))
        .await;
    world.by_hand(AccountChange::DeleteUser("own".to_owned()));
    world.converge().await;
    assert_eq!(world.condition("AuthWarning"), Value::Null);

    world.wake_with(backup).await;
    assert!(world.accounts().users.keys().eq(["a", "own", "root"]));
    assert!(world.accounts().users["a"].iter().eq(["ballast.dev/a"]));
    assert_eq!(world.condition("Ready")["status"], "True");
    world.assert_says("Degraded", "True AuthRefused", "this user and a role exist");
    world.assert_says("AuthWarning", "True UserRemains", "user delete own`");

    // The name of a removed client is free again.
    world.by_hand(AccountChange::AddUser("b".to_owned()));
    world.converge().await;
    assert!(world.accounts().users.contains_key("b"));
}

#[tokio::test]
async fn a_new_client_gets_no_certificate_while_a_refused_spec_leaves_the_store_open() {
    let world = shared(json!({ "auth": null, "clients": null })).await;
    let has_certificate =
        || (world.kube.names(SECRETS).iter()).any(|name| name == "sample-client-a");

    let clients = [client("a", "/a/"), json!({ "name": "forgotten" })];
    world
        .change_to(json!({ "auth": { "mode": "Enabled" }, "clients": clients }))
        .await;
    assert!(!has_certificate());

    world
        .change_to(json!({ "clients": [client("a", "/a/")] }))
        .await;
    assert!(has_certificate());
}

#[tokio::test]
async fn no_client_gets_a_certificate_for_a_foreign_user_before_the_hand_over() {
    let mut renamed = client("b", "/q/");
    renamed["commonName"] = "q".into();

    for (claimant, secret) in [
        (client("q", "/q/"), "sample-client-q"),
        (renamed, "sample-client-b"),
    ] {
        let world = shared(json!({})).await;
        let certificate = || {
            world
                .kube
                .get(SECRETS, secret)
                .map(|found| found["data"]["tls.crt"].clone())
        };
        let before = certificate();
        world.by_hand(AccountChange::AddUser("q".to_owned()));
        world.give_new_role("q", "theirs");

        world.change_to(json!({ "clients": [claimant] })).await;
        assert_eq!(certificate(), before, "{secret}");

        // Without the Secret, nothing shows that the client had another name.
        if before.is_some() {
            world.kube.force_delete(SECRETS, secret);
            world.converge().await;
            assert_eq!(certificate(), None, "{secret}");
        }

        world.give_new_role("q", "ballast.dev/q");
        world.converge().await;
        assert!(
            certificate().is_some() && certificate() != before,
            "{secret}"
        );
    }
}

#[tokio::test]
async fn a_user_that_a_restore_returns_to_the_operator_can_be_taken_back_again() {
    let world = shared(json!({})).await;
    let backup = world.accounts();
    let take_back = async || {
        world.assert_says(
            "Degraded",
            "True AuthRefused",
            "revoke-role b ballast.dev/b`",
        );
        world.give_new_role("b", "own");
        let (user, role) = ("b".to_owned(), "ballast.dev/b".to_owned());
        world.by_hand(AccountChange::RevokeRole { user, role });
        world.converge().await;
        assert_eq!(
            world.status_and_reason("Authenticated"),
            "True AccountsMatch"
        );
        assert!(world.accounts().users["b"].iter().eq(["own"]));
    };

    world
        .change_to(json!({ "clients": [client("a", "/a/"), { "name": "b" }] }))
        .await;
    take_back().await;
    world.wake_with(backup).await;
    take_back().await;
}

#[tokio::test]
async fn doubtful_prefixes_are_applied_as_text_with_a_warning() {
    let world = shared(json!({ "compaction": null })).await;
    world.assert_says("AuthWarning", "True NoCompaction", "spec.compaction");

    for (prefix, reason, fragment) in [
        ("/", "PrefixesOverlap", r#"covers the prefix "/b/" of "b""#),
        ("/\u{e4}", "DoubtfulPrefix", "final slash"),
        ("/*/", "DoubtfulPrefix", "no wildcard"),
        ("/a/\n", "DoubtfulPrefix", r#""/a/\n""#),
    ] {
        world
            .change_to(json!({ "clients": [client("a", prefix), client("b", "/b/")] }))
            .await;
        world.assert_says("AuthWarning", &format!("True {reason}"), fragment);
        assert_eq!(
            world.accounts().roles["ballast.dev/a"][0].key,
            prefix.as_bytes()
        );
    }
}

#[test]
fn the_api_server_refuses_what_would_lock_somebody_out_or_in() {
    let secrets = json!({ "member": "m", "operator": "o", "backup": "b" });
    let twin = json!({ "name": "twin", "commonName": "a" });

    for (mut spec, fragment) in [
        (
            json!({ "clients": [client("a", "/a/"), { "name": "root" }] }),
            None,
        ),
        (json!({ "clients": [{ "name": "a" }, twin] }), None),
        (
            json!({ "clients": [client("a", "/a/"), twin] }),
            Some("must not share"),
        ),
        (
            json!({ "clients": [client("root", "/a/")] }),
            Some("common name root"),
        ),
        (
            json!({ "tls": { "mode": "Disabled" } }),
            Some("lock out clients"),
        ),
        (
            json!({ "tls": { "plaintext": "Allowed" } }),
            Some("lock out clients"),
        ),
        (
            json!({ "tls": { "secrets": secrets } }),
            Some("lock out the operator"),
        ),
    ] {
        merge(
            &mut spec,
            json!({ "version": "0.7.0", "auth": { "mode": "Enabled" } }),
        );
        match (validate_cel(&cluster_with(spec.clone())), fragment) {
            (Ok(()), None) => {}
            (Err(error), Some(fragment)) if error.to_string().contains(fragment) => {}
            (result, _) => panic!("{spec}: {result:?}"),
        }
    }
}

#[tokio::test]
async fn a_restore_beside_a_refused_client_is_rejected_before_a_member_stops() {
    let world = shared(json!({})).await;
    let pods = world.pod_uids();
    world
        .change_to(json!({ "clients": [client("a", "/a/"), { "name": "b" }] }))
        .await;

    world.ask_for(from_bucket()).await;
    assert_eq!(world.request()["phase"], "Rejected");
    assert!(
        world.request()["message"]
            .to_string()
            .contains("give it permissions")
    );
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn a_reused_common_name_is_served_with_a_warning_while_the_old_certificate_lasts() {
    let successor = |common_name| {
        let mut client = client("c", "/c/");
        client["commonName"] = json!(common_name);
        json!({ "clients": [client] })
    };

    for is_one_edit in [false, true] {
        let world = shared(json!({})).await;
        if !is_one_edit {
            world.change_to(json!({ "clients": [] })).await;
        }
        world.change_to(successor("b")).await;
        world.assert_says("AuthWarning", "True CommonNameReused", "the client c until");
        world.assert_says("Authenticated", "True AccountsMatch", "limited");
        assert!(world.kube.get(SECRETS, "sample-client-c").is_some());

        // The advice ends the warning, and going back brings it back.
        world.change_to(successor("b-2")).await;
        assert_eq!(world.condition("AuthWarning"), Value::Null);
        world.change_to(successor("b")).await;
        assert_eq!(world.condition("AuthWarning")["status"], "True");

        let mut auth = world.cluster()["status"]["auth"].take();
        auth["users"][0]["formerCertificate"]["notAfter"] = json!("2020-01-01T00:00:00Z");
        world
            .kube
            .change(CLUSTERS, "sample", json!({ "status": { "auth": auth } }));
        world.converge().await;
        assert_eq!(world.condition("AuthWarning"), Value::Null);
    }
}
