//! Keeps the cluster version at that of the oldest member, and finishes downgrades.
//!
//! The leader asks every member for its version and raises the cluster's to the lowest. A member
//! that does not answer holds it where it is. A requested downgrade lowers it by one minor version,
//! and ends once every member runs the target.
//!
//! etcd: server/etcdserver/version.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::{MemberId, ballastpeerpb as peerpb, etcdserverpb as pb, membershippb};

use crate::consensus::peer::Purpose;
use crate::request::Context;
use crate::runtime::version::{Version, is_downgrade};

/// The interval between checks (etcd's monitorVersionInterval). The short one applies while the
/// cluster version differs from this member's.
const INTERVAL: Duration = Duration::from_secs(4);
const INTERVAL_SHORT: Duration = Duration::from_millis(500);
/// The cluster version until every member has reported its own (etcd's MinClusterVersion).
const UNKNOWN: Version = Version { major: 3, minor: 0 };

/// The next cluster version, or `None` to keep it. `lowest` is `None` if a member did not answer.
fn decide(
    cluster: Option<Version>,
    lowest: Option<Version>,
    target: Option<Version>,
) -> Option<Version> {
    let Some(cluster) = cluster else {
        return Some(lowest.unwrap_or(UNKNOWN));
    };
    let lowest = lowest?;
    if let Some(target) = target {
        let possible = is_downgrade(cluster, target) && is_downgrade(lowest, target);
        return possible.then_some(target);
    }
    (cluster.major == lowest.major && cluster < lowest).then_some(lowest)
}

/// Runs while this member leads. If `check_downgrades` is 0, downgrades never finish.
pub(crate) async fn run(context: Arc<Context>, check_downgrades: Duration) {
    let mut since_check = Duration::ZERO;
    let mut changes = context.raft.changes();
    let mut led = false;
    loop {
        let settled = context.cluster.version_parsed() == Some(Version::own());
        let pause = if settled { INTERVAL } else { INTERVAL_SHORT };
        let pause = match check_downgrades {
            Duration::ZERO => pause,
            every => pause.min(every),
        };
        // A new leader does not wait, so that a cluster has a version about as soon as it serves.
        let elected = async {
            while led || !context.raft.is_leader() {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
                led &= context.raft.is_leader();
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => since_check += pause,
            () = elected => {}
        }
        led = context.raft.is_leader();
        if !led {
            continue;
        }
        let versions = ask_all(&context).await;
        update(&context, &versions).await;
        if !check_downgrades.is_zero() && since_check >= check_downgrades {
            since_check = Duration::ZERO;
            end_downgrade(&context, &versions).await;
        }
    }
}

/// The version of each member; `None` for a member that does not answer.
async fn ask_all(context: &Context) -> Vec<Option<Version>> {
    let members = context.cluster.members();
    let asked = members.iter().map(|member| async {
        let id = MemberId(member.id);
        if id == context.cluster.member_id {
            return Some(Version::own());
        }
        let mut client = context.raft.peers().client(id, Purpose::Forward)?;
        let asked = client.versions(peerpb::VersionsRequest {});
        let patience = 2 * context.raft.peers().patience();
        let answer = tokio::time::timeout(patience, asked).await.ok()?;
        let version = Version::parse(&answer.ok()?.into_inner().server)?;
        if version > Version::own() {
            tracing::warn!(
                local_member_version = %Version::own(),
                remote_member_id = %id,
                remote_member_version = %version,
                "leader found higher-versioned member"
            );
        }
        Some(version)
    });
    futures::future::join_all(asked).await
}

async fn update(context: &Context, versions: &[Option<Version>]) {
    let lowest: Option<Vec<Version>> = versions.iter().copied().collect();
    let lowest = lowest.and_then(|versions| versions.into_iter().min());
    let cluster = context.cluster.version_parsed();
    let target = context.cluster.downgrade_target();
    if let Some(next) = decide(cluster, lowest, target) {
        set(context, next).await;
    }
}

/// Proposes a cluster version.
pub(crate) async fn set(context: &Context, next: Version) {
    let from = context.cluster.version();
    let request = pb::InternalRaftRequest {
        header: Some(context.ids.header()),
        cluster_version_set: Some(membershippb::ClusterVersionSetRequest {
            ver: next.to_string(),
        }),
        ..Default::default()
    };
    match context.raft.propose(request).await {
        Ok(_) => tracing::info!(
            from = from.as_deref().unwrap_or("not_decided"),
            to = %next,
            "cluster version is updated"
        ),
        Err(error) => tracing::warn!(%error, "failed to update cluster version"),
    }
}

async fn end_downgrade(context: &Context, versions: &[Option<Version>]) {
    let Some(target) = context.cluster.downgrade_target() else {
        return;
    };
    if versions.iter().all(|version| *version == Some(target)) {
        tracing::info!(cluster_version = %target, "the cluster has been downgraded");
        if let Err(error) = set_downgrade(context, None).await {
            tracing::warn!(%error, "failed to cancel downgrade");
        }
    }
}

/// Proposes a downgrade to `target`, or cancels the downgrade for `None`.
pub(crate) async fn set_downgrade(
    context: &Context,
    target: Option<Version>,
) -> Result<(), crate::consensus::raft::ProposeError> {
    let request = pb::InternalRaftRequest {
        header: Some(context.ids.header()),
        downgrade_info_set: Some(membershippb::DowngradeInfoSetRequest {
            enabled: target.is_some(),
            ver: target.map_or_else(String::new, |target| target.to_string()),
        }),
        ..Default::default()
    };
    context.raft.propose(request).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Option<Version> {
        Version::parse(text)
    }

    #[test]
    fn the_oldest_member_decides_and_a_downgrade_lowers_by_one() {
        for (cluster, lowest, target, expected) in [
            // A new cluster, before and after every member has answered.
            ("", "", "", "3.0"),
            ("", "3.7.3", "", "3.7"),
            ("3.0.0", "3.7.3", "", "3.7"),
            ("3.6.0", "", "", ""),
            ("3.6.0", "3.6.9", "", ""),
            ("3.6.0", "3.7.0", "", "3.7"),
            // The version never drops without a downgrade, and never crosses a major version.
            ("3.7.0", "3.6.0", "", ""),
            ("3.7.0", "4.0.0", "", ""),
            ("3.7.0", "3.7.3", "3.6.0", "3.6"),
            // The downgrade is finished, or is not possible.
            ("3.6.0", "3.6.9", "3.6.0", ""),
            ("3.7.0", "3.8.0", "3.6.0", ""),
            ("3.7.0", "3.7.0", "3.5.0", ""),
        ] {
            assert_eq!(
                decide(version(cluster), version(lowest), version(target)),
                version(expected),
                "{cluster} {lowest} {target}"
            );
        }
    }
}
