//! Chooses the revision to go back to, and the objects that went with the named one.

use std::collections::{BTreeMap, BTreeSet};

use super::body::field;
use super::object::{DEFINITION, ENDPOINTS, Id, NAMESPACE, Object, SERVICE, SPEC};

/// Follows the versions of one key, and finds where each of its deletions began.
///
/// An object's last version is the wrong one to go back to: by then its finalizers and, in a
/// foreground deletion, its dependents are gone.
#[derive(Debug, Default)]
pub struct Deletions {
    /// For each deletion, oldest first, the last revision before it.
    pub points: Vec<i64>,
    /// The newest version, even if it was deleted.
    pub last: Option<Object>,
    /// Whether that version is there, and not being deleted.
    pub is_alive: bool,
    /// Whether the key's end came after it.
    is_gone: bool,
}

impl Deletions {
    /// Takes the next version, and says whether a deletion begins with it. `None` is the key's end.
    pub fn push(&mut self, revision: i64, object: Option<Object>) -> bool {
        let is_alive = object.as_ref().is_some_and(|it| !it.is_terminating);
        // A restore in place brings a key back without a new version.
        let begins = (self.is_alive || self.is_gone) && !is_alive;
        if begins {
            self.points.push(revision - 1);
        }
        (self.is_alive, self.is_gone) = (is_alive, object.is_none());
        self.last = object.or(self.last.take());
        begins
    }
}

/// Whether deleting `root` deletes `object` without an owner reference.
pub(super) fn holds(root: &Id, object: &Object) -> bool {
    let id = &object.id;
    match root.kind() {
        NAMESPACE => id.namespace == root.name,
        DEFINITION => object.definition().as_ref() == Some(root),
        SERVICE => *id == Id::new(ENDPOINTS, &root.namespace, &root.name),
        _ => false,
    }
}

/// `root`, what it holds, and all that those own.
pub fn family(root: &Id, objects: Vec<Object>) -> Vec<Object> {
    let mut dependents = BTreeMap::<&str, Vec<&Object>>::new();
    let mut endpoints = BTreeMap::new();
    for object in &objects {
        for owner in &object.owners {
            dependents.entry(&owner.uid).or_default().push(object);
        }
        if object.id.kind() == ENDPOINTS {
            endpoints.insert(&object.id, object);
        }
    }
    let is_first = |object: &&Object| object.id == *root || holds(root, object);
    let mut next: Vec<_> = objects.iter().filter(is_first).collect();
    let mut chosen = BTreeSet::new();
    while let Some(object) = next.pop() {
        if chosen.insert(object.id.clone()) {
            next.extend(dependents.get(object.uid.as_str()).into_iter().flatten());
            if object.id.kind() == SERVICE {
                let id = Id::new(ENDPOINTS, &object.id.namespace, &object.id.name);
                next.extend(endpoints.get(&id));
            }
        }
    }
    let objects = objects.into_iter();
    objects.filter(|it| chosen.contains(&it.id)).collect()
}

/// The Endpoints that a controller keeps, because their Services have selectors.
pub(super) fn kept_endpoints(objects: &[Object]) -> BTreeSet<Id> {
    let services = objects.iter().filter(|it| it.id.kind() == SERVICE);
    services
        .filter(|it| !it.body.root().map(&[SPEC, field("selector", 2)]).is_empty())
        .map(|it| Id::new(ENDPOINTS, &it.id.namespace, &it.id.name))
        .collect()
}
