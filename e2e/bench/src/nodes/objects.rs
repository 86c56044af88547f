//! Gives each request of the model its key, its value and its resource.

use std::cell::Cell;

use ballast_api::etcdserverpb::{DeleteRangeRequest, RequestOp, request_op};
use ballast_e2e::load::requests::put_with_lease;
use bytes::Bytes;

use super::model::{
    Action, Due, Model, PLANE_CONSTANTS, PLANE_LEASES, PLANE_READS, Profile, READY, mix,
};
use super::samples::{Life, Sample, Samples};
use super::template::{Identity, Pools, Template, noise};

/// An API server watches this many resources. Events come after them, and are not watched.
pub(super) const WATCHED: usize = 56;
pub(super) const EVENTS: usize = WATCHED;
pub(super) const PODS: usize = 0;
const NODES: usize = 1;
const LEASES: usize = 2;
/// The pods of one application.
const REPLICAS: u64 = 30;
/// The number of different lists of images among the nodes.
const NODE_GROUPS: u64 = 20;
/// Far more than any store compresses at once.
const BASE64_POOL_BYTES: usize = 16 << 20;
const RANDOM_POOL_BYTES: usize = 64 << 20;

/// The place of an object.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) plane: u64,
    pub(super) resource: usize,
    pub(super) key: Bytes,
}

/// A write, with the size of its value.
pub(super) struct Change {
    pub(super) operation: RequestOp,
    pub(super) bytes: usize,
}

pub(super) struct Objects {
    pub(super) model: Model,
    node: Sample,
    lease: Sample,
    life: Life,
    pools: Pools,
    /// The values of `Profile::Random`, and how many of these bytes are used.
    random: Bytes,
    used: Cell<usize>,
}

impl Objects {
    pub(super) fn new(model: Model, samples: &Samples) -> Self {
        let (life, base64_bytes) = match model.profile {
            Profile::Large => (&samples.large_pod, BASE64_POOL_BYTES),
            _ => (&samples.pod, 0),
        };
        let random = match model.profile {
            Profile::Random => noise(model.seed, RANDOM_POOL_BYTES),
            _ => Vec::new(),
        };
        Self {
            node: samples.node.clone(),
            lease: samples.lease.clone(),
            life: life.clone(),
            pools: Pools::new(model.seed, base64_bytes),
            random: random.into(),
            used: Cell::new(0),
            model,
        }
    }

    /// The prefix of a resource's keys.
    pub(super) fn prefix(&self, plane: u64, resource: usize) -> String {
        let root = match self.model.profile {
            Profile::Tenants => format!("/tenant-{plane}"),
            _ => "/registry".to_owned(),
        };
        match resource {
            PODS => format!("{root}/pods/"),
            NODES => format!("{root}/minions/"),
            LEASES => format!("{root}/leases/"),
            _ => format!("{root}/resource-{resource}/"),
        }
    }

    /// The resource and the sample of an action. A read or a delete uses only the key.
    fn sample(&self, due: &Due) -> (usize, &Sample) {
        match due.action {
            Action::RenewNode | Action::RenewPlane | Action::ReadPlane | Action::List => {
                (LEASES, &self.lease)
            }
            Action::NodeStatus => (NODES, &self.node),
            Action::Pod(version) => (PODS, &self.life.versions[version]),
            Action::DeletePod | Action::ReadPod => (PODS, &self.life.versions[0]),
            Action::UpdatePod => (PODS, &self.life.versions[READY - due.cycle as usize % 2]),
            Action::Event(number) => (EVENTS, &self.life.events[number]),
        }
    }

    fn identity(&self, due: &Due) -> Identity {
        let Model { nodes, pods, .. } = self.model;
        let lasting = Identity {
            object: due.index,
            application: due.index % NODE_GROUPS,
            node: due.index,
            created: 0,
            now: due.at,
        };
        let pod = |object, created| Identity {
            object,
            application: mix(due.index) % pods.div_ceil(REPLICAS),
            node: mix(object) % nodes.max(pods.div_ceil(REPLICAS)),
            created,
            now: due.at,
        };
        match due.action {
            Action::Pod(_) | Action::DeletePod | Action::ReadPod => {
                pod(due.cycle * pods + due.index, due.began)
            }
            Action::Event(_) => pod(due.cycle * pods + due.index, due.at),
            Action::UpdatePod => pod(due.index, 0),
            _ => lasting,
        }
    }

    pub(super) fn target(&self, due: &Due) -> Target {
        let lease = |plane, number| {
            let key = format!("{}kube-system/holder-{number}", self.prefix(plane, LEASES));
            (plane, LEASES, key.into())
        };
        // Neighbours in a population are due one after the other, so they are of different planes.
        let (plane, number) = (due.index % self.model.planes, due.index / self.model.planes);
        let (plane, resource, key) = match due.action {
            Action::RenewPlane => lease(plane, number),
            Action::ReadPlane => lease(plane, (due.cycle * PLANE_READS + number) % PLANE_LEASES),
            Action::List => {
                let resource = mix(due.at) as usize % WATCHED;
                (0, resource, self.prefix(0, resource).into())
            }
            _ => {
                let (resource, sample) = self.sample(due);
                (
                    0,
                    resource,
                    sample.key.render(&self.identity(due), &self.pools),
                )
            }
        };
        Target {
            plane,
            resource,
            key,
        }
    }

    /// The put or the delete of a write.
    pub(super) fn change(&self, due: &Due, key: Bytes, lease: i64) -> Change {
        if due.action == Action::DeletePod {
            let delete = DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            };
            let request = Some(request_op::Request::RequestDeleteRange(delete));
            return Change {
                operation: RequestOp { request },
                bytes: 0,
            };
        }
        self.put(key, &self.sample(due).1.value, &self.identity(due), lease)
    }

    /// The puts of the control planes' objects that never change.
    pub(super) fn constants(&self) -> impl Iterator<Item = Change> {
        (0..self.model.planes * PLANE_CONSTANTS).map(|number| {
            let resource = LEASES + 1 + number as usize % (WATCHED - LEASES - 1);
            let prefix = self.prefix(number / PLANE_CONSTANTS, resource);
            let identity = Identity {
                node: number,
                ..Identity::default()
            };
            let key = format!("{prefix}object-{number}").into();
            self.put(key, &self.lease.value, &identity, 0)
        })
    }

    fn put(&self, key: Bytes, template: &Template, identity: &Identity, lease: i64) -> Change {
        let bytes = template.len();
        let value = if self.random.is_empty() {
            template.render(identity, &self.pools)
        } else {
            let from = self.used.get() % (self.random.len() - bytes);
            self.used.set(from + bytes);
            self.random.slice(from..from + bytes)
        };
        Change {
            operation: put_with_lease(key, value, lease),
            bytes,
        }
    }
}
