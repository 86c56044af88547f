//! Models the archiver's pod, and which clusters its archive holds.

use std::collections::BTreeSet;

use ballast_archive::report::{Outcome, Proof, Role, State};
use ballast_operator::clock;
use ballast_operator::cluster::build::archive::build_archiver;
use ballast_operator::cluster::view::View;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::json;

use super::World;
use super::group::founder;
use crate::invariants::{Verdict, ensure};

const GRACE_SECS: i64 = 15;

#[derive(Clone, Default)]
pub(crate) struct Archiver {
    pod: Option<Box<Pod>>,
    /// When the pod has started, or a deleted one has ended.
    acts_at: i64,
    /// Its node does not answer, so a deleted pod stays.
    is_stranded: bool,
    /// The IDs of the clusters that were archived, and of those confirmed as replaced.
    archived: BTreeSet<String>,
    replaced: BTreeSet<String>,
    /// Of the newest cluster's first base.
    proof: Option<Proof>,
    /// The status, which alone remembers replaced clusters, has been lost or taken back.
    pub may_forget: bool,
}

impl Archiver {
    fn replaces(&self) -> Vec<String> {
        let specs = self.pod.iter().flat_map(|pod| &pod.spec);
        let mut flags = specs.flat_map(|spec| spec.containers[0].args.iter().flatten());
        let ids = flags.find_map(|flag| flag.strip_prefix("--replaces="));
        ids.into_iter()
            .flat_map(|ids| ids.split(','))
            .map(str::to_owned)
            .collect()
    }

    fn is_running(&self, now: i64) -> bool {
        let is_live = |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && pod.status.is_none();
        self.pod.as_deref().is_some_and(is_live) && !self.is_stranded && self.acts_at <= now
    }
}

fn passed(now: i64, revision: i64) -> Proof {
    Proof {
        time: ballast_archive::clock::at(now * 1000),
        outcome: Outcome::Passed,
        revision,
        hash: None,
        witness: None,
        keys: None,
        restore_seconds: 1.0,
        message: None,
    }
}

impl World {
    pub(crate) fn add_archive(&mut self) {
        let archive = json!({ "storage": { "s3": { "bucket": "backups" } } });
        let storage = json!({ "pvc": { "claimName": "backups" } });
        self.edit(json!({ "backup": { "storage": storage, "archive": archive } }));
    }

    pub(crate) fn start_archiver(&mut self, view: &View) {
        let pod = build_archiver(view, view.desired.archive().unwrap());
        self.archiver.pod = Some(Box::new(pod));
        self.archiver.acts_at = self.soon();
        self.record(self.check_confirmations());
    }

    pub(crate) fn stop_archiver(&mut self) {
        let (soon, deadline) = (self.soon(), clock::at(self.clock.now + GRACE_SECS));
        if let Some(pod) = &mut self.archiver.pod {
            pod.metadata.deletion_timestamp.get_or_insert(deadline);
            self.archiver.acts_at = soon;
        }
    }

    pub(crate) fn remove_archiver(&mut self) {
        (self.archiver.pod, self.archiver.is_stranded) = (None, false);
    }

    /// Deletes the pod, evicts it, or loses its node.
    pub(crate) fn disturb_archiver(&mut self) {
        let fault = self.pick(&["deleted", "evicted", "stranded"]);
        self.log(format_args!("FAULT the archiver is {fault}"));
        match &mut self.archiver.pod {
            None => {}
            Some(pod) if fault == "evicted" => {
                let phase = Some("Failed".to_owned());
                pod.status = Some(PodStatus {
                    phase,
                    ..PodStatus::default()
                });
            }
            Some(_) => {
                self.archiver.is_stranded = fault == "stranded";
                self.stop_archiver();
            }
        }
    }

    pub(super) fn run_archiver(&mut self) {
        let Some(pod) = &self.archiver.pod else {
            return;
        };
        let deadline = pod.metadata.deletion_timestamp.as_ref();
        if let Some(deadline) = deadline.filter(|_| self.archiver.is_stranded) {
            self.clock.reached(deadline.0.as_second() + 1);
        } else if self.clock.reached(self.archiver.acts_at) && deadline.is_some() {
            self.remove_archiver();
        } else if self.archiver.is_running(self.clock.now) && self.raft.leader.is_some() {
            let cluster = self.raft.cluster_id().to_string();
            if self.archiver.archived.insert(cluster) {
                self.archiver.proof = Some(passed(self.clock.now, self.raft.revision));
            }
            let replaced = self.archiver.replaces();
            self.archiver.replaced.extend(replaced);
        }
    }

    pub(crate) fn observe_archiver(&self, view: &mut View) {
        view.archiver.pod.clone_from(&self.archiver.pod);
        let archive = view.desired.archive();
        let archive = archive.filter(|_| self.archiver.is_running(view.now));
        view.archiver.response = archive.map(|archive| {
            Ok(Box::new(State {
                uri: view.desired.archive_uri(archive),
                role: Role::Active,
                healthy: self.raft.leader.is_some(),
                last_proof: self.archiver.proof.clone(),
                ..State::default()
            }))
        });
    }

    /// A confirmation lets a history expire, so it must name only what a restore has replaced.
    fn check_confirmations(&self) -> Verdict {
        let earlier = (0..self.raft.epoch).map(|epoch| founder(epoch).0.to_string());
        let earlier: Vec<_> = earlier.collect();
        ensure(
            self.archiver
                .replaces()
                .iter()
                .all(|id| earlier.contains(id)),
            "the archiver is to replace a cluster that no restore has replaced",
        )
    }

    /// A recovery compares the archive with a survivor, so nothing may be added to it.
    pub(crate) fn check_archive_is_final(&self) -> Verdict {
        ensure(
            self.archiver.pod.is_none(),
            "a recovery reads an archive that is still written",
        )
    }

    /// Requires that a converged store is archived, and is the only open history of its archive.
    pub(crate) fn check_archive(&self) -> Verdict {
        let Archiver {
            archived,
            replaced,
            may_forget,
            ..
        } = &self.archiver;
        if self.desired.archive().is_none() {
            return Ok(());
        }
        let own = self.raft.cluster_id().to_string();
        ensure(
            self.archiver.is_running(self.clock.now) && archived.contains(&own),
            "the store ends without an archiver",
        )?;
        ensure(
            *may_forget || archived.difference(replaced).eq([&own]),
            "a restore in place is never confirmed in the archive",
        )
    }
}
