//! Models the restore pod, and a StoreCluster that is deleted and applied again.

use ballast_operator::agent::EXIT_NOT_EMPTY;
use ballast_operator::cluster::plan::{Singleton, Step};
use ballast_operator::cluster::view::Presence;
use ballast_operator::store::Scheme;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::World;

/// The pod that restores a backup onto a claim.
#[derive(Clone)]
pub(crate) struct RestorePod {
    pub object: Box<Pod>,
    pub claim: String,
    pub scheme: Scheme,
    pub ends_at: i64,
}

/// A `spec.bootstrap` that restores the object with this key.
pub(crate) fn bootstrap(key: &str) -> Value {
    json!({ "restore": { "s3": { "bucket": "backups" }, "key": key } })
}

impl World {
    pub(super) fn run_restore(&mut self) {
        let running = self.restore.as_ref().filter(|p| p.object.status.is_none());
        let Some(pod) = running.filter(|pod| self.clock.reached(pod.ends_at)) else {
            return;
        };
        let (index, scheme) = (self.claim_index(&pod.claim), pod.scheme);
        let Some(index) = index.filter(|index| self.schedule(*index)) else {
            return;
        };
        let claim = &mut self.claims[index];
        let exit_code = if claim.disk.id.is_none() || claim.restored_here {
            claim.restored_here = true;
            self.found(index, scheme);
            0
        } else {
            EXIT_NOT_EMPTY
        };
        let container = json!({
            "name": "restore",
            "state": { "terminated": { "exitCode": exit_code, "message": "1000" } },
        });
        let status = json!({ "phase": "Running", "containerStatuses": [container] });
        self.restore.as_mut().unwrap().object.status = serde_json::from_value(status).unwrap();
    }

    /// Deletes the StoreCluster and applies it again on its claims, as a GitOps program may. A
    /// backup program that hands back the StoreCluster with its claims leaves the same.
    pub(crate) fn recreate(&mut self) {
        self.log(format_args!("THE STORE IS DELETED AND APPLIED AGAIN"));
        self.record(self.check_owned_claims(0));
        for ordinal in self.pods.keys().copied().collect::<Vec<_>>() {
            self.delete_pod(ordinal);
        }
        for claim in &mut self.claims {
            let facts = &mut claim.facts;
            (facts.owned, facts.inherited) = (false, true);
            (facts.restored_revision, claim.restored_here) = (None, false);
            if facts.presence.is_usable() {
                facts.presence = Presence::Differs;
            }
        }
        self.delete_services();
        self.lose_status();
        (self.check, self.restore, self.saved_status) = (None, None, None);
        self.operator.defragmenting = None;
        self.edit(json!({}));
    }

    /// Deletes the store with all of its data, and applies it again.
    pub(crate) fn delete_with_data(&mut self) {
        self.log(format_args!("THE STORE IS DELETED WITH ITS DATA"));
        self.begin_again(self.spec.clone());
    }

    /// Deletes the store with all of its data, and restores a backup under the same name.
    pub(crate) fn restore_in_its_place(&mut self, key: &str) {
        self.log(format_args!("THE STORE IS DELETED AND RESTORED"));
        let mut spec = self.spec.clone();
        spec["bootstrap"] = bootstrap(key);
        self.begin_again(spec);
    }

    /// Replaces the store and all of its objects by a StoreCluster that was just created.
    pub(crate) fn begin_again(&mut self, spec: Value) {
        let old = std::mem::replace(self, Self::new(spec));
        (self.clock, self.rng, self.trace) = (old.clock, old.rng, old.trace);
        (self.steps, self.violation) = (old.steps, old.violation);
        self.operator = old.operator;
        self.operator.defragmenting = None;
    }

    pub(crate) fn delete_services(&mut self) {
        (self.services, self.budget) = (Vec::new(), None);
        // Until its next pass, the operator has not caught up.
        self.operator.pending.push(Step::Apply(Singleton::Budget));
    }
}
