//! Plays histories in which a StoreCluster is deleted, also one that has the old default.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::crd::conditions::RETAINED;
use rand::prelude::*;
use serde_json::json;

use crate::adversary::FAULTS;
use crate::in_place::backup;
use crate::model::World;

/// What a full run must reach.
pub(crate) const KINDS: &[&str] = &["KeepData", "SetVolumeOwner", "SwitchVolume"];

pub(crate) fn play(world: &mut World) {
    for _ in 0..world.rng.random_range(2..=7) {
        world.disturb_retention();
        if world.is_erased() {
            return;
        }

        let most = world.pick(&[1, 4, 30]);
        let end = world.operator.passes + world.rng.random_range(0..=most);
        world.run_until(|world| world.operator.passes >= end);
        if world.violation.is_some() {
            return;
        }
    }

    world.delete_and_apply();
    if !world.is_erased() {
        world.rest();
        world.run();
    }
}

impl World {
    fn disturb_retention(&mut self) {
        let has_run = self.status.cluster_id.is_some();
        let ordinal = Ordinal(self.rng.random_range(0..3));
        match self.rng.random_range(0..12) {
            0..3 if has_run => self.date_from_old_default(),
            3 | 4 => {
                let policy = self.pick(&["Delete", "Retain"]);
                self.edit(json!({ "storage": { "whenDeleted": policy } }));
            }
            5 => self.edit(json!({ "paused": !self.desired.paused })),
            6 => {
                let replicas = self.pick(&[0, 1, 3]);
                self.edit(json!({ "replicas": replicas }));
            }
            7 => self.lose_status(),
            8 if has_run => self.restore_in_place(&backup("first.db")),
            9 => self.delete_and_apply(),
            _ => {
                let fault = self.pick(FAULTS);
                self.hit(ordinal, fault);
            }
        }
    }

    /// Leaves the store as an operator did that knew no `Retain` by default.
    fn date_from_old_default(&mut self) {
        self.log(format_args!("THE STORE HAS THE OLD DEFAULT"));
        self.edit(json!({ "storage": { "whenDeleted": "Delete" } }));
        self.has_owners_word = false;

        for claim in &mut self.claims {
            (claim.facts.owned, claim.facts.marks.has_known_policy) = (true, false);
        }
        (self.status.conditions).retain(|condition| condition.type_ != RETAINED);
    }

    /// Deletes the StoreCluster in the foreground. Only an older store needs the operator first.
    fn delete_and_apply(&mut self) {
        self.run_until(|world| world.owned_claims() == 0);

        if self.deletes_data() {
            self.record(self.check_owners_word());
            self.delete_with_data();
        } else {
            self.recreate();
        }
    }
}
