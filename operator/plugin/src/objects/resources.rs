//! Knows the kinds that kube-apiserver stores: what people call them, and where their keys are.
//!
//! A store has no discovery, so the built-in kinds are listed here and custom ones are read from
//! their CRDs.

use std::sync::LazyLock;

use serde_json::Value;

/// Each line is a group and its kinds, each with its short names. A `/` marks a kind whose objects
/// are in namespaces.
const BUILT_IN: &str = "\
    core /ConfigMap,cm /Endpoints,ep /Event,ev /LimitRange,limits Namespace,ns Node,no
    core PersistentVolume,pv /PersistentVolumeClaim,pvc /Pod,po /PodTemplate
    core /ReplicationController,rc /ResourceQuota,quota /Secret /Service,svc /ServiceAccount,sa
    admissionregistration.k8s.io MutatingAdmissionPolicy MutatingAdmissionPolicyBinding
    admissionregistration.k8s.io ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
    admissionregistration.k8s.io MutatingWebhookConfiguration ValidatingWebhookConfiguration
    apiextensions.k8s.io CustomResourceDefinition,crd,crds
    apiregistration.k8s.io APIService
    apps /ControllerRevision /DaemonSet,ds /Deployment,deploy /ReplicaSet,rs /StatefulSet,sts
    autoscaling /HorizontalPodAutoscaler,hpa
    batch /CronJob,cj /Job
    certificates.k8s.io CertificateSigningRequest,csr ClusterTrustBundle /PodCertificateRequest
    coordination.k8s.io /Lease /LeaseCandidate
    discovery.k8s.io /EndpointSlice
    events.k8s.io /Event,ev
    flowcontrol.apiserver.k8s.io FlowSchema PriorityLevelConfiguration
    internal.apiserver.k8s.io StorageVersion
    networking.k8s.io /Ingress,ing IngressClass IPAddress,ip /NetworkPolicy,netpol ServiceCIDR
    node.k8s.io RuntimeClass
    policy /PodDisruptionBudget,pdb
    rbac.authorization.k8s.io ClusterRole ClusterRoleBinding /Role /RoleBinding
    resource.k8s.io DeviceClass DeviceTaintRule /ResourceClaim /ResourceClaimTemplate
    resource.k8s.io ResourcePoolStatusRequest ResourceSlice
    scheduling.k8s.io /PodGroup PriorityClass,pc /Workload
    storage.k8s.io CSIDriver CSINode /CSIStorageCapacity StorageClass,sc VolumeAttachment
    storage.k8s.io VolumeAttributesClass,vac
    storagemigration.k8s.io StorageVersionMigration";

static RESOURCES: LazyLock<Vec<Resource>> = LazyLock::new(|| {
    let of_line = |line: &'static str| {
        let (group, kinds) = line.trim().split_once(' ').unwrap_or_default();
        let group = if group == "core" { "" } else { group };
        kinds.split(' ').map(move |kind| built_in(group, kind))
    };
    BUILT_IN.lines().flat_map(of_line).collect()
});

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// Empty for the core group.
    pub group: String,
    pub plural: String,
    pub kind: String,
    pub is_namespaced: bool,
    /// The singular and the short names.
    pub aliases: Vec<String>,
    /// The part of a key between the etcd prefix and the namespace or name, without outer slashes.
    pub folder: String,
}

fn built_in(group: &str, entry: &str) -> Resource {
    let mut names = entry.trim_start_matches('/').split(',');
    let kind = names.next().unwrap_or_default();
    let plural = plural_of(&kind.to_lowercase());
    let folder = match kind {
        "Endpoints" => "services/endpoints".to_owned(),
        "Ingress" => "ingress".to_owned(),
        "Node" => "minions".to_owned(),
        "ReplicationController" => "controllers".to_owned(),
        "Service" => "services/specs".to_owned(),
        "APIService" | "CustomResourceDefinition" => format!("{group}/{plural}"),
        _ => plural.clone(),
    };
    Resource {
        group: group.to_owned(),
        plural,
        kind: kind.to_owned(),
        is_namespaced: entry.starts_with('/'),
        aliases: names.map(str::to_owned).collect(),
        folder,
    }
}

fn plural_of(singular: &str) -> String {
    match singular.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if singular.ends_with("ss") => format!("{singular}es"),
        None => format!("{}s", singular.trim_end_matches('s')),
    }
}

impl Resource {
    /// In the order in which kubectl prefers them.
    pub fn built_in() -> &'static [Self] {
        &RESOURCES
    }

    /// A resource of which only the folder is known.
    pub fn custom(group: &str, plural: &str, is_namespaced: bool) -> Self {
        Self {
            group: group.to_owned(),
            plural: plural.to_owned(),
            kind: String::new(),
            is_namespaced,
            aliases: Vec::new(),
            folder: format!("{group}/{plural}"),
        }
    }

    /// The resource that a CustomResourceDefinition defines.
    pub fn of_crd(crd: &Value) -> Option<Self> {
        let (spec, names) = (&crd["spec"], &crd["spec"]["names"]);
        let short = names["shortNames"].as_array().into_iter().flatten();
        let aliases = short.chain([&names["singular"]]).filter_map(Value::as_str);
        let (group, plural) = (spec["group"].as_str()?, names["plural"].as_str()?);
        Some(Self {
            kind: names["kind"].as_str()?.to_owned(),
            aliases: aliases.map(str::to_owned).collect(),
            ..Self::custom(group, plural, spec["scope"] == "Namespaced")
        })
    }

    /// Whether kubectl would take `word` in `group` for this. A group may be cut at a dot.
    pub(super) fn is_called(&self, word: &str, group: Option<&str>) -> bool {
        let is_in = |group| format!("{}.", self.group).starts_with(&format!("{group}."));
        let mut names = [&self.plural, &self.kind].into_iter().chain(&self.aliases);
        group.is_none_or(is_in) && names.any(|name| name.eq_ignore_ascii_case(word))
    }

    /// `deployments.apps`, or `pods`.
    pub fn full_name(&self) -> String {
        let name = format!("{}.{}", self.plural, self.group);
        name.trim_end_matches('.').to_owned()
    }

    /// What the keys of all its objects start with.
    pub fn key_prefix(&self, etcd_prefix: &str) -> String {
        format!("{etcd_prefix}/{}/", self.folder)
    }
}
