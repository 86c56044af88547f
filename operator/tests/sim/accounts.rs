//! Plays random histories in which the spec, strangers and restores change a store's accounts.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::store::Admission;
use ballast_operator::store::accounts::{AccountChange, ROLE_PREFIX, ROOT};
use rand::prelude::*;
use serde_json::{Value, json};

use crate::adversary::Fault;
use crate::in_place::backup;
use crate::invariants::ensure;
use crate::model::accounts::{ACCESSES, PREFIXES, STRANGERS, TENANTS, random_change};
use crate::model::restore::bootstrap;
use crate::model::{World, auth_service};

/// What a full run must reach.
pub(crate) const KINDS: &[&str] = &[
    "ConfirmAccounts",
    "DisableAuth",
    "EnableAuth",
    "SwitchVolume",
    "UpdateAccounts",
];

pub(crate) fn play(world: &mut World) {
    let is_declared = world.rng.random_ratio(2, 3);
    let spec = json!({
        "image": "ballast:0.7.0",
        "replicas": world.pick(&[1, 3]),
        "auth": is_declared.then(|| json!({ "mode": "Enabled" })),
        "clients": world.random_clients(),
        "bootstrap": world.rng.random::<bool>().then(|| bootstrap("first.db")),
    });
    world.begin_again(spec);
    world.operator.sparse_status = false;
    world.in_place.write_rate = 200;
    world.run_until(|world| world.raft.leader.is_some());

    for _ in 0..world.rng.random_range(4..=12) {
        world.disturb_accounts();
        let most = world.pick(&[1, 4, 30]);
        let end = world.operator.passes + world.rng.random_range(0..=most);
        world.run_until(|world| world.operator.passes >= end);
        if world.violation.is_some() {
            return;
        }
    }

    world.rest();
    let clients = world.random_clients();
    world.edit(json!({ "auth": { "mode": "Enabled" }, "clients": clients }));
    world.run();
    world.check_convergence();

    let mut admissions = world.pods.values().map(|pod| world.admission(pod));
    let all_serve = admissions.all(|admission| admission == Admission::ByPermission);
    world.record(ensure(
        all_serve && world.accounts_match(),
        "the store ends with other permissions than the spec's",
    ));
    world.check_idle();
}

impl World {
    fn random_clients(&mut self) -> Vec<Value> {
        let mut clients = Vec::new();
        for (number, user) in TENANTS.into_iter().enumerate() {
            let mut permissions = Vec::new();
            for prefix in PREFIXES {
                if self.rng.random_ratio(1, 3) {
                    permissions.push(json!({ "prefix": prefix, "access": self.pick(&ACCESSES) }));
                }
            }
            if !permissions.is_empty() {
                let name = format!("c{number}");
                clients
                    .push(json!({ "name": name, "commonName": user, "permissions": permissions }));
            }
        }
        clients
    }

    fn disturb_accounts(&mut self) {
        let has_run = self.status.cluster_id.is_some();
        match self.rng.random_range(0..22) {
            0..4 => {
                let clients = self.random_clients();
                self.edit(json!({ "clients": clients }));
            }
            4 => {
                // This client may or may not have a user, so the spec may be refused.
                let mut clients = self.random_clients();
                clients.push(json!({ "name": self.pick(&STRANGERS) }));
                self.edit(json!({ "clients": clients }));
            }
            5..8 => {
                let mode = self.pick(&[None, Some("Disabled"), Some("Enabled"), Some("Enabled")]);
                self.edit(json!({ "auth": mode.map(|mode| json!({ "mode": mode })) }));
            }
            8..12 => (0..4).for_each(|_| self.meddle()),
            12 | 13 => {
                self.log(format_args!("A BACKUP IS TAKEN"));
                self.auth.in_backup = self.auth.accounts.clone();
            }
            14..17 if has_run => {
                self.restore_in_place(&backup("first.db"));
                let epoch = self.raft.epoch;
                self.run_until(|world| world.raft.epoch > epoch);
            }
            17 | 19 if has_run => {
                let replicas = self.pick(&[0, 0, 1, 3]);
                self.edit(json!({ "replicas": replicas }));
            }
            18 => self.operator.refused = Some(self.pick(&["MarkVolume", "UpdateAccounts"])),
            _ => {
                let fault = self.pick(&[Fault::Crash, Fault::DeletePod]);
                self.hit(Ordinal::FIRST, fault);
            }
        }
    }

    /// Somebody makes a call as root, about a stranger's account or about one of the operator's.
    fn meddle(&mut self) {
        let (stranger, tenant) = (self.pick(&STRANGERS), self.pick(&TENANTS));
        let own_role = format!("{ROLE_PREFIX}{tenant}");
        let user = self.pick(&[stranger, stranger, tenant, tenant, ROOT]);
        let change = random_change(&mut self.rng, &[user], &[&own_role, stranger]);

        let mut changed = self.auth.accounts.clone();
        if auth_service::apply(&mut changed, change.clone()).is_none() {
            return;
        }

        // A user that bears no sign of the operator is a stranger's, and the oracle knows
        // strangers only by their names.
        let is_disowned = changed.users.get(tenant).is_some_and(|held| {
            let is_half_made = held.is_empty() && changed.roles.contains_key(&own_role);
            !held.contains(&own_role) && !is_half_made
        });
        if !is_disowned && change != AccountChange::Enable {
            self.log(format_args!("SOMEBODY IS {}", change.describe()));
            self.auth.accounts = changed;
        }
    }
}
