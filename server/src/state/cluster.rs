//! Holds the member list that clients see and the cluster version, and derives ids as etcd does.
//!
//! Promises: the state changes only through apply.
//!
//! Not here: the Raft membership (`raft/members.rs`).
//!
//! etcd: server/etcdserver/api/membership.

use std::collections::{BTreeMap, BTreeSet};

use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};
use parking_lot::RwLock;
use sha1::{Digest, Sha1};
use tokio::sync::watch;

use crate::runtime::version::Version;
use crate::telemetry::metrics;
use crate::transport::net::url::Url;

/// The members and the cluster version.
#[derive(Debug)]
pub struct Cluster {
    pub cluster_id: ClusterId,
    /// This member.
    pub member_id: MemberId,
    state: RwLock<State>,
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    members: BTreeMap<MemberId, Member>,
    /// The ids of removed members, which are never reused.
    removed: BTreeSet<MemberId>,
    version: Option<String>,
    /// The target version of a downgrade in progress.
    downgrade: Option<String>,
}

impl Cluster {
    pub fn new(cluster_id: ClusterId, member_id: MemberId) -> Self {
        Self {
            cluster_id,
            member_id,
            state: RwLock::default(),
            changed: watch::channel(()).0,
        }
    }

    /// Replaces the whole state with the one loaded from the store.
    pub fn load(
        &self,
        members: Vec<Member>,
        removed: Vec<MemberId>,
        version: Option<String>,
        downgrade: Option<String>,
    ) {
        *self.state.write() = State {
            members: by_id(members),
            removed: removed.into_iter().collect(),
            version: None,
            downgrade,
        };
        if let Some(version) = version {
            self.set_version(&version);
        }
        self.changed.send_replace(());
    }

    /// Replaces the member list, and records the members that are missing from it as removed.
    pub fn set_members(&self, members: Vec<Member>) {
        let mut state = self.state.write();
        let now = by_id(members);
        let before = std::mem::replace(&mut state.members, now);
        for (id, member) in before {
            if !state.members.contains_key(&id) {
                tracing::info!(
                    removed_remote_peer_id = %id,
                    removed_remote_peer_urls = %member.peer_ur_ls.join(","),
                    "removed member"
                );
                state.removed.insert(id);
            }
        }
        drop(state);
        self.changed.send_replace(());
    }

    /// Notifies when the member list is replaced.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.state.read().removed.contains(&id)
    }

    pub fn removed(&self) -> Vec<MemberId> {
        self.state.read().removed.iter().copied().collect()
    }

    /// True when this member is listed as a learner.
    pub fn is_learner(&self) -> bool {
        let state = self.state.read();
        let own = state.members.get(&self.member_id);
        own.is_some_and(|member| member.is_learner)
    }

    /// The members, sorted by id.
    pub fn members(&self) -> Vec<Member> {
        self.state.read().members.values().cloned().collect()
    }

    /// The ids of the members other than this one, sorted.
    pub fn other_ids(&self) -> Vec<MemberId> {
        let state = self.state.read();
        let ids = state.members.keys().copied();
        ids.filter(|id| *id != self.member_id).collect()
    }

    pub fn member(&self, id: MemberId) -> Option<Member> {
        self.state.read().members.get(&id).cloned()
    }

    /// The cluster version, once one is agreed on.
    pub fn version(&self) -> Option<String> {
        self.state.read().version.clone()
    }

    pub fn version_parsed(&self) -> Option<Version> {
        Version::parse(self.state.read().version.as_deref()?)
    }

    /// The storage version equals the cluster version, because all supported versions share one
    /// disk format (docs/internals/format.md). As in etcd, it is empty until the cluster version is
    /// decided.
    pub fn storage_version(&self) -> String {
        self.version_parsed()
            .map_or_else(String::new, |version| version.to_string())
    }

    /// The target version of a downgrade in progress.
    pub fn downgrade_target(&self) -> Option<Version> {
        Version::parse(self.state.read().downgrade.as_deref()?)
    }

    pub fn set_downgrade(&self, target: Option<String>) {
        self.state.write().downgrade = target;
    }

    pub fn set_version(&self, version: &str) {
        let before = self.version_parsed().map(Version::short);
        self.state.write().version = Some(version.to_owned());
        if let Some(now) = Version::parse(version) {
            metrics::cluster_version(before.as_deref(), &now.short());
        }
    }

    /// Sets a member's name and client URLs, and returns the member. None if the id is unknown.
    pub fn set_attributes(
        &self,
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    ) -> Option<Member> {
        let mut state = self.state.write();
        let member = state.members.get_mut(&id)?;
        member.name = name;
        member.client_ur_ls = client_urls;
        Some(member.clone())
    }
}

fn by_id(members: Vec<Member>) -> BTreeMap<MemberId, Member> {
    members
        .into_iter()
        .map(|member| (MemberId(member.id), member))
        .collect()
}

/// Whether the member has ever run, which it shows by publishing its client URLs. It may then have
/// voted and acknowledged entries, so it must not return with the same id and an empty disk.
pub(crate) fn has_run(member: &Member) -> bool {
    !member.client_ur_ls.is_empty()
}

/// The founding members, with the names the flags give them.
pub(crate) fn founders(initial_cluster: &BTreeMap<String, Vec<Url>>, token: &str) -> Vec<Member> {
    let founder = |(name, urls): (&String, &Vec<Url>)| {
        let peer_urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
        Member {
            id: member_id(&peer_urls, token).0,
            name: name.clone(),
            peer_ur_ls: peer_urls,
            ..Default::default()
        }
    };
    initial_cluster.iter().map(founder).collect()
}

/// Derives a founding member's id from its sorted peer URLs and the cluster token.
pub fn member_id(peer_urls: &[String], token: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    MemberId(sha1_prefix(format!("{}{token}", urls.concat()).as_bytes()))
}

/// Derives the cluster id from the founding members' ids. Without `salt` it is the one of etcd.
pub(crate) fn cluster_id(founders: &[Member], salt: &[u64]) -> ClusterId {
    let mut ids: Vec<u64> = founders.iter().map(|member| member.id).collect();
    ids.extend(salt);
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
    ClusterId(sha1_prefix(&bytes))
}

fn sha1_prefix(bytes: &[u8]) -> u64 {
    let digest = Sha1::digest(bytes);
    u64::from_be_bytes(digest[..8].try_into().expect("a SHA-1 digest has 20 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids of an etcd started with defaults, well known from its documentation and logs.
    #[test]
    fn default_flags_give_the_same_ids_as_in_etcd() {
        let member = member_id(&["http://localhost:2380".to_owned()], "etcd-cluster");
        assert_eq!(member.to_string(), "8e9e05c52164694d");
        let founder = Member {
            id: member.0,
            ..Member::default()
        };
        assert_eq!(cluster_id(&[founder], &[]).to_string(), "cdf818194e3a8c32");
    }
}
