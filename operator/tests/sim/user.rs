//! Plays the user at the end of a history: takes back mistakes, and does what the status advises.
//!
//! A problem that the operator does not report gets no remedy, so that the store does not converge.

use ballast_operator::cluster::plan::Step;
use ballast_operator::cluster::wait::Reason;
use serde_json::json;

use crate::model::kubelet::{Defect, MISSING_CLASS, Node, SANDBOX_BYTES};
use crate::model::{World, image};

/// One remedy may uncover the next problem.
const REMEDIES_MAX: usize = 4;

impl World {
    /// Ends all faults that can end, and leaves a spec that can be met. Lost data stays lost.
    pub(crate) fn rest(&mut self) {
        self.end_outages();
        self.operator.failure_percent = 0;
        if self.desired.paused || !self.desired.fenced.is_empty() {
            self.edit(json!({ "paused": false, "fenced": [] }));
        }
        if self.desired.replicas == 0 {
            let replicas = self.pick(&[1, 3]);
            self.edit(json!({ "replicas": replicas }));
        }
        if image::BAD.contains(&self.desired.image.as_str()) {
            let image = self.pick(&[image::FIRST, image::PATCHED]);
            self.edit(json!({ "image": image }));
        }
        if self.desired.storage.storage_class_name.as_deref() == Some(MISSING_CLASS) {
            self.edit(json!({ "storage": { "storageClassName": "fast" } }));
        }
        if self.inputs.spreads {
            self.edit(json!({ "spread": null }));
        }
        if self.inputs.memory < self.memory_needed.max(SANDBOX_BYTES) {
            self.edit(json!({ "resources": { "limits": { "memory": "2Gi" } } }));
        }
        let mut defects = self.claims.iter().map(|claim| claim.disk.defect);
        if defects.any(|defect| defect == Some(Defect::Full)) {
            self.edit(json!({ "storage": { "size": "32Gi" } }));
        }
    }

    pub(crate) fn follow_advice(&mut self) {
        for _ in 0..REMEDIES_MAX {
            let waits = self.operator.pending.iter().filter_map(Step::as_wait);
            let reasons: Vec<Reason> = waits.map(|wait| wait.reason).collect();
            if !(self.secrets.restart_locked_out_client()
                || self.raise_exhausted_quota()
                || reasons.into_iter().any(|r| self.remedy(r)))
            {
                return;
            }
            self.run();
        }
    }

    /// The advice of the condition NoSpace, which helps only if live data fills the quota.
    fn raise_exhausted_quota(&mut self) -> bool {
        let is_exhausted =
            !self.raft.alarms.is_empty() && self.raft.live >= self.inputs.quota / 10 * 9;
        if is_exhausted {
            self.make_room();
        }
        is_exhausted
    }

    fn make_room(&mut self) {
        self.edit(json!({ "storage": { "size": "128Gi" }, "quota": "45%" }));
    }

    /// Returns whether there was anything to do.
    fn remedy(&mut self, reason: Reason) -> bool {
        match reason {
            Reason::InvalidSpec | Reason::LowDiskSpace => self.make_room(),
            Reason::VolumeNotEmpty => self.edit(json!({ "bootstrap": null })),
            // The operator cannot tell a damaged disk from a new image that misreads it, or a node
            // that is down from one that will never return.
            Reason::RollStopped | Reason::MemberDown => {
                self.log(format_args!("THE USER REPLACES MEMBERS THAT CANNOT RETURN"));
                let mut any = false;
                for claim in self.claims.iter_mut().filter(|claim| {
                    claim.disk.defect == Some(Defect::Damaged) || claim.node == Node::Lost
                }) {
                    any |= !std::mem::replace(&mut claim.facts.replace_requested, true);
                }
                return any;
            }
            _ => return false,
        }
        true
    }
}
