//! Decides what comes back and in which order, and what does not and why. It makes no request.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::Value;

use super::body::Body;
pub use super::kinds::Left;
use super::kinds::{self, Phase};
use super::live::{self, Live, api_version};
use super::object::{CLAIM, DEFINITION, Id, NAMESPACE, Object};
use super::{rollouts, select};

#[derive(Debug)]
pub struct Step {
    pub object: Object,
    /// Whether an earlier run has created it.
    pub is_back: bool,
    /// It is not created if one of these could not be.
    pub needs: BTreeSet<Id>,
    /// What a StatefulSet's status must say again, so that its rollout stays held.
    pub current_revision: Option<String>,
}

#[derive(Debug)]
pub struct Plan {
    /// The steps of a wave do not depend on each other.
    pub waves: Vec<(Phase, Vec<Step>)>,
    pub left: BTreeMap<Id, Left>,
    /// What will differ from the deleted objects.
    pub remarks: Vec<String>,
    /// The current UIDs of the owners that exist, by their old ones.
    pub uids: BTreeMap<String, String>,
    pub live: Live,
}

impl Plan {
    /// Plans for `objects`, the family of `root`. Fails if `root` itself cannot come back.
    pub fn new(
        root: &Id,
        mut objects: Vec<Object>,
        skipped: &BTreeSet<Id>,
        live: Live,
    ) -> Result<Self> {
        let mut plan = Self {
            waves: Vec::new(),
            left: BTreeMap::new(),
            remarks: Vec::new(),
            uids: living_owners(&objects, &live),
            live,
        };
        let kept = select::kept_endpoints(&objects);
        let mut held = rollouts::held(&objects);
        held.retain(|id, _| !plan.live.objects.contains_key(id) && !skipped.contains(id));
        let parts: BTreeSet<_> = held.values().flat_map(|it| it.parts.clone()).collect();
        // Namespaces and CRDs first: the fate of their contents depends on theirs.
        objects.sort_by_cached_key(|object| (Phase::of(&object.id), object.id.clone()));
        let mut steps = BTreeMap::new();
        for mut object in objects {
            let is_named = object.id == *root;
            let is_rebuilt = kinds::is_rebuilt(&object) && !parts.contains(&object.id);
            let verdict = if !is_named && (is_rebuilt || kept.contains(&object.id)) {
                Err(Left::Rebuilt)
            } else if skipped.contains(&object.id) {
                Err(Left::Lost("--skip leaves it out".to_owned()))
            } else {
                plan.judge(&mut object, is_named, &steps)
            };
            match verdict {
                Ok(is_back) => {
                    plan.live.define(&object);
                    let step = Step {
                        object,
                        is_back,
                        needs: BTreeSet::new(),
                        current_revision: None,
                    };
                    steps.insert(step.object.id.clone(), step);
                }
                Err(left) => drop(plan.left.insert(object.id, left)),
            }
        }
        match plan.left.get(root) {
            Some(Left::Later(why) | Left::Lost(why)) => bail!("cannot undelete {root}: {why}"),
            Some(Left::Taken) if !matches!(root.kind(), NAMESPACE | DEFINITION) => bail!(
                "another object has the name {root} now, and an undelete never overwrites; the \
                 command `history` shows the old one"
            ),
            _ => {}
        }
        for (id, held) in held {
            if let Some(step) = steps.get_mut(&id) {
                step.current_revision = held.current_revision;
                plan.remarks.push(held.remark);
            } else {
                let orphans = held
                    .parts
                    .into_iter()
                    .filter(|it| steps.remove(it).is_some());
                plan.left.extend(orphans.map(|part| (part, Left::Rebuilt)));
            }
        }
        plan.link(root, &mut steps);
        plan.waves = waves(steps);
        Ok(plan)
    }

    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.waves.iter().flat_map(|(_, steps)| steps)
    }

    /// The references of `object` to those of its owners that exist by now, by their old UIDs.
    pub fn owners(&self, object: &Object) -> BTreeMap<String, OwnerReference> {
        let current = |owner: &OwnerReference| {
            let uid = self.uids.get(&owner.uid)?;
            Some((owner.uid.clone(), self.live.reference(owner, uid)))
        };
        object.owners.iter().filter_map(current).collect()
    }

    /// Whether the object is back already, or else why it will not be created.
    fn judge(
        &mut self,
        object: &mut Object,
        is_named: bool,
        steps: &BTreeMap<Id, Step>,
    ) -> Result<bool, Left> {
        if let Some(home) = object.id.home() {
            match self.live.objects.get(&home) {
                Some(found) if live::is_terminating(found) => {
                    return Err(Left::Later(format!("{home} {STILL_TERMINATING}")));
                }
                None if !steps.contains_key(&home) => {
                    return Err(Left::Lost(format!("{home} is gone; undelete it first")));
                }
                _ => {}
            }
        }
        if let Some(found) = self.live.objects.get(&object.id) {
            if live::is_terminating(found) && !object.is_terminating {
                return Err(Left::Later(format!("it {STILL_TERMINATING}")));
            } else if live::uid(found) == object.uid {
                return Err(self.survivor(object, found));
            } else if live::is_undeleted(found, &object.uid) {
                return Ok(true);
            } else if !kinds::can_fill(object, found) {
                let way = |id: Id| kinds::way_to_volume(&id, self.live.objects.get(&id)?);
                return Err(object
                    .volume()
                    .and_then(way)
                    .map_or(Left::Taken, Left::Lost));
            }
        }
        if let Some(reason) = kinds::obstacle(object, is_named) {
            return Err(Left::Lost(reason.to_owned()));
        }
        if let Some(volume) = object.volume() {
            let found = self.live.objects.get(&volume);
            let obstacle = kinds::volume_obstacle(&object.id, &volume, found);
            obstacle.map_or(Ok(()), Err)?;
        }
        self.choose_version(object).map_err(Left::Lost)?;
        Ok(false)
    }

    /// An object that still exists may be one that the garbage collector has not reached yet.
    fn survivor(&self, object: &Object, found: &Value) -> Left {
        let is_gone = |owner: &Value| {
            let uid = live::text(&owner["uid"]);
            let was_owner = object.owners.iter().any(|old| old.uid == uid);
            was_owner && self.uids.get(uid).is_none_or(|current| current != uid)
        };
        match found["metadata"]["ownerReferences"].as_array() {
            Some(owners) if !owners.is_empty() && owners.iter().all(is_gone) => Left::Later(
                "the garbage collector is about to delete it; run this again when it is gone"
                    .to_owned(),
            ),
            _ => Left::Exists,
        }
    }

    /// Moves a custom resource to a served version, if its versions differ only in name.
    fn choose_version(&mut self, object: &mut Object) -> Result<(), String> {
        let definition = object.definition();
        let Some(resource) = self.live.resource(&object.id) else {
            return Err(match definition {
                Some(id) => format!("its kind is not served; undelete or install {id} first"),
                None => "its kind is no longer served".to_owned(),
            });
        };
        if resource.versions.contains(&object.version) {
            return Ok(());
        }
        let old = api_version(&object.id.group, &object.version);
        let definition = definition.and_then(|id| self.live.objects.get(&id));
        let is_plain =
            definition.is_some_and(|it| it["spec"]["conversion"]["strategy"] != "Webhook");
        let (true, Some(served), Body::Json(body)) =
            (is_plain, resource.versions.first(), &mut object.body)
        else {
            return Err(format!(
                "{old} is no longer served, and only the API server can convert it; serve that \
                 version again, or rewrite what the command `history` shows"
            ));
        };
        let new = api_version(&object.id.group, served);
        let kind = &object.id.kind;
        let remark = format!("{old} is no longer served: each {kind} comes back as {new}.");
        if !self.remarks.contains(&remark) {
            self.remarks.push(remark);
        }
        body["apiVersion"] = new.into();
        object.version.clone_from(served);
        Ok(())
    }

    /// Records what each step needs, and remarks on the references that will be dropped.
    fn link(&mut self, root: &Id, steps: &mut BTreeMap<Id, Step>) {
        let later = self.left.iter();
        let later = later.filter_map(|(id, left)| matches!(left, Left::Later(_)).then_some(id));
        let coming: BTreeSet<_> = steps.keys().chain(later).cloned().collect();
        let claims: Vec<_> = coming.iter().filter(|id| id.kind() == CLAIM).collect();
        let mut edges = Vec::new();
        for (
            id,
            Step {
                object, is_back, ..
            },
        ) in steps.iter()
        {
            let mut needs: Vec<_> = id.home().into_iter().chain(object.definition()).collect();
            for owner in &object.owners {
                let owner_id = self.live.owner_id(object, owner);
                if coming.contains(&owner_id) && kinds::precedes_owners(id) {
                    edges.push((owner_id, id.clone()));
                } else if coming.contains(&owner_id) {
                    needs.push(owner_id);
                } else if !is_back && !self.uids.contains_key(&owner.uid) {
                    let why = if self.live.objects.contains_key(&owner_id) {
                        ": another object has that name now"
                    } else {
                        ", which is gone"
                    };
                    self.remarks
                        .push(format!("{id} loses its owner {owner_id}{why}."));
                }
            }
            for prefix in kinds::claim_prefixes(object) {
                let is_own = |claim: &&&Id| {
                    let ordinal = claim.name.strip_prefix(&prefix).map(str::parse::<u32>);
                    claim.namespace == id.namespace && matches!(ordinal, Some(Ok(_)))
                };
                needs.extend(claims.iter().filter(is_own).map(|&claim| claim.clone()));
            }
            edges.extend(needs.into_iter().map(|need| (id.clone(), need)));
            if id != root && matches!(id.kind(), NAMESPACE | DEFINITION) {
                let remark = format!("To get all that {id} held, undelete it by name afterwards.");
                self.remarks.push(remark);
            }
        }
        for (id, need) in edges {
            if let Some(step) = steps.get_mut(&id).filter(|_| coming.contains(&need)) {
                step.needs.insert(need);
            }
        }
    }
}

pub(super) const STILL_TERMINATING: &str = "is still being deleted; run this again when it is gone";

/// The current UIDs of the owners that were never deleted, or that an undelete has brought back.
fn living_owners(objects: &[Object], live: &Live) -> BTreeMap<String, String> {
    let mut uids = BTreeMap::new();
    for object in objects {
        for owner in &object.owners {
            if let Some(found) = live.objects.get(&live.owner_id(object, owner))
                && !live::is_terminating(found)
                && (live::uid(found) == owner.uid || live::is_undeleted(found, &owner.uid))
            {
                uids.insert(owner.uid.clone(), live::uid(found).to_owned());
            }
        }
    }
    uids
}

/// Each wave holds the steps of the earliest phase whose needs are in earlier waves.
fn waves(mut pending: BTreeMap<Id, Step>) -> Vec<(Phase, Vec<Step>)> {
    let (mut waves, mut reached) = (Vec::new(), Phase::Definitions);
    while let Some(first) = pending.keys().min_by_key(|id| Phase::of(id)).cloned() {
        let is_ready = |step: &&Step| !step.needs.iter().any(|id| pending.contains_key(id));
        let ready = pending.values().filter(is_ready);
        let mut ready: Vec<_> = ready.map(|step| step.object.id.clone()).collect();
        if ready.is_empty() {
            // Objects own each other. One goes first, and gets its references afterwards.
            ready.push(first);
        }
        let phase = ready.iter().map(Phase::of).min().unwrap_or(reached);
        ready.retain(|id| Phase::of(id) == phase);
        let steps = ready.iter().filter_map(|id| pending.remove(id)).collect();
        reached = reached.max(phase);
        waves.push((reached, steps));
    }
    waves
}
