//! Parses the name of an object, such as `shop/deployment/web`, and maps it to its key and back.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use anyhow::{Result, bail, ensure};
use ballast_archive::point::Point;
use ballast_text::kube_value::FrameError;

use super::resources::Resource;
use super::source::{Query, Source};
use super::stored::{Stored, why_unreadable};

/// An object as the user has named it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    namespace: Option<String>,
    /// In lower case.
    kind: String,
    group: Option<String>,
    name: String,
}

/// An object whose resource is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub resource: Resource,
    pub namespace: Option<String>,
    pub name: String,
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str = "write NAMESPACE/KIND/NAME such as shop/deployment/web, or KIND/NAME \
                             such as namespace/shop";
        let parts: Vec<_> = text.trim().split('/').collect();
        let (namespace, kind, name) = match parts[..] {
            _ if parts.contains(&"") => return Err(FORMS),
            [kind, name] => (None, kind, name),
            [namespace, kind, name] => (Some(namespace), kind, name),
            _ => return Err(FORMS),
        };
        let kind = kind.to_lowercase();
        let (kind, group) = match kind.split_once('.') {
            Some((kind, group)) => (kind, Some(without_version(group))),
            None => (kind.as_str(), None),
        };
        Ok(Self {
            namespace: namespace.map(str::to_owned),
            kind: kind.to_owned(),
            group: group.map(str::to_owned),
            name: name.to_owned(),
        })
    }
}

/// All versions of a resource have the same keys, so that of `deployments.v1.apps` is of no use.
fn without_version(group: &str) -> &str {
    let (first, rest) = group.split_once('.').unwrap_or((group, ""));
    let numbers = first.strip_prefix('v').unwrap_or_default();
    let numbers = numbers.replace("alpha", "").replace("beta", "");
    if numbers.parse::<u32>().is_ok() {
        rest
    } else {
        group
    }
}

/// What a search for the CRD of a kind has found.
#[derive(Default)]
struct Definitions {
    /// The CRDs that match, by their full names.
    resources: BTreeMap<String, Resource>,
    /// The key of a CRD that cannot be unpacked, and the reason.
    bad_frame: Option<String>,
}

impl Target {
    /// Finds the kind among the built-in ones, and then among the CRDs that the store has held
    /// since `since`.
    pub async fn resolve(&self, source: &Source, since: Option<Point>) -> Result<Address> {
        let mut built_in = Resource::built_in().iter();
        let resource = match built_in.find(|resource| self.means(resource)) {
            Some(resource) => resource.clone(),
            None => self.custom_resource(source, since).await?,
        };
        let (kind, name, plural) = (&self.kind, &self.name, resource.full_name());
        ensure!(
            self.namespace.is_some() || !resource.is_namespaced,
            "{plural} are in namespaces: write NAMESPACE/{kind}/{name}"
        );
        ensure!(
            self.namespace.is_none() || resource.is_namespaced,
            "{plural} are in no namespace: write {kind}/{name}"
        );
        Ok(Address {
            resource,
            namespace: self.namespace.clone(),
            name: name.clone(),
        })
    }

    fn means(&self, resource: &Resource) -> bool {
        resource.is_called(&self.kind, self.group.as_deref())
    }

    /// Adds the CRDs of this name, of those that `query` reads.
    async fn search(&self, source: &Source, query: Query, found: &mut Definitions) -> Result<()> {
        let prefix = source.etcd_prefix();
        let query = Query {
            keys: vec![format!(
                "{prefix}/apiextensions.k8s.io/customresourcedefinitions/"
            )],
            prefix: true,
            contains: self.group.iter().cloned().collect(),
            ..query
        };
        let mut versions = source.read(&query)?;
        while let Some(version) = versions.next().await? {
            match Stored::parse(&version.value) {
                Ok(Stored::Json(crd)) => {
                    let resource = Resource::of_crd(&crd).filter(|resource| self.means(resource));
                    let named = resource.map(|resource| (resource.full_name(), resource));
                    found.resources.extend(named);
                }
                Err(error) if error.is::<FrameError>() => {
                    found.bad_frame = Some(why_unreadable(&version.key, &error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn custom_resource(&self, source: &Source, since: Option<Point>) -> Result<Resource> {
        let mut found = Definitions::default();
        // In an archive, the present is much quicker to read than the past.
        if since.is_none() && source.has_archive() {
            let present = Query {
                at: Some(Point::Latest),
                ..Query::default()
            };
            self.search(source, present, &mut found).await?;
        }
        if found.resources.is_empty() {
            let past = Query {
                since,
                last: Some(u32::MAX),
                ..Query::default()
            };
            self.search(source, past, &mut found).await?;
        }

        let (kind, prefix, resources) = (&self.kind, source.etcd_prefix(), found.resources);
        let names = resources.keys().cloned().collect::<Vec<_>>().join(", ");
        ensure!(
            resources.len() < 2,
            "{kind} is ambiguous: write one of {names}"
        );
        let unread = found.bad_frame.map(|why| format!(". Its CRD may be {why}"));
        match (resources.into_values().next(), &self.group) {
            (Some(resource), _) => Ok(resource),
            // CRDs may be encrypted, or in another store.
            (None, Some(group)) if group.contains('.') => {
                Ok(Resource::custom(group, kind, self.namespace.is_some()))
            }
            (None, _) => bail!(
                "{kind} is no built-in kind, and no CRD below {prefix} has that name: write \
                 NAMESPACE/KIND/NAME or KIND/NAME, and a custom kind as PLURAL.GROUP{}",
                unread.unwrap_or_default()
            ),
        }
    }
}

impl Address {
    pub fn key(&self, etcd_prefix: &str) -> String {
        let namespace = self.namespace.as_ref().map(|name| format!("{name}/"));
        let folder = self.resource.key_prefix(etcd_prefix);
        format!("{folder}{}{}", namespace.unwrap_or_default(), self.name)
    }

    /// The object that has this key. None for the API server's own keys, such as its ranges of
    /// addresses. A custom resource has no `kind` here.
    pub fn of_key(etcd_prefix: &str, key: &str) -> Option<Self> {
        let path = key.strip_prefix(etcd_prefix)?.strip_prefix('/')?;
        let below = |resource: &Resource| path.strip_prefix(&resource.folder)?.strip_prefix('/');
        let mut built_in = Resource::built_in().iter();
        let (resource, rest) = if let Some(resource) = built_in.find(|r| below(r).is_some()) {
            (resource.clone(), below(resource)?)
        } else {
            let (group, rest) = path.split_once('/').filter(|(g, _)| g.contains('.'))?;
            let (plural, rest) = rest.split_once('/')?;
            (Resource::custom(group, plural, rest.contains('/')), rest)
        };
        let (namespace, name) = if resource.is_namespaced {
            rest.split_once('/').map(|(ns, name)| (Some(ns), name))?
        } else {
            (None, rest)
        };
        Some(Self {
            resource,
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
        })
    }
}

/// A form that parses as a `Target` of the same object.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(namespace) = &self.namespace {
            write!(f, "{namespace}/")?;
        }
        let kind = if Resource::built_in().contains(&self.resource) {
            self.resource.kind.to_lowercase()
        } else {
            self.resource.full_name()
        };
        write!(f, "{kind}/{}", self.name)
    }
}
