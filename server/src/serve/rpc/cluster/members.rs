//! Validates membership changes and carries them out on the leader.
//!
//!     any member:  forwards the change to the leader, responds once it is applied locally
//!                  or, if it has removed itself, once the leader has applied it
//!     the leader:  waits for earlier changes, runs etcd's checks in etcd's order, proposes it
//!
//! Promises: a member id is never reused. A change whose outcome is unknown is not retried. A
//! change that the leader has confirmed is never reported as failed.
//!
//! etcd: AddMember and the others in server/etcdserver/server.go, ValidateConfigurationChange in
//! server/etcdserver/api/membership/cluster.go.

use std::time::{Duration, UNIX_EPOCH};

use ballast_api::error::Error;
use ballast_api::{MemberId, ballastpeerpb as peerpb, etcdserverpb as pb};
use peerpb::change_members_request::Change as ChangeRequest;
use tonic::Status;

use crate::consensus::peer::Purpose;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::members::Change;
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::state::cluster;
use crate::telemetry::metrics;
use crate::transport::net::url::Url;

/// How long a member must have been reachable to count as healthy (etcd: HealthInterval).
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// The share of the leader's log that a learner needs for promotion (etcd: readyPercentThreshold).
const READY_SHARE: f64 = 0.9;
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Has the leader make a change, and waits until it is applied locally. As in etcd, only a
/// promotion times out while waiting for a leader; other changes wait as long as the client does.
pub(super) async fn change(
    context: &Context,
    requested: ChangeRequest,
) -> Result<peerpb::ChangeMembersReply, Status> {
    check_schemes(context, &requested)?;
    let timeout = context.limits.request_timeout;
    let changed = call_leader(context, &requested);
    let reply = if matches!(requested, ChangeRequest::Promote(_)) {
        let changed = tokio::time::timeout(timeout, changed).await;
        changed.map_err(|_| status::waited_for_leader(&context.raft))??
    } else {
        changed.await?
    };

    // The leader sends a member nothing from its removal on, not even that entry.
    let own_id = context.cluster.member_id.0;
    if matches!(requested, ChangeRequest::Remove(remove) if remove.id == own_id) {
        return Ok(reply);
    }

    // The wait only lets the client's next call see the change here. The change is made, even if
    // this member lags or stops.
    let mut applied = context.raft.log.applied();
    let caught_up = applied.wait_for(|applied| *applied >= reply.index);
    let _ = tokio::time::timeout(timeout, caught_up).await;
    Ok(reply)
}

/// Retries until a leader has made the change or rejected it.
async fn call_leader(
    context: &Context,
    requested: &ChangeRequest,
) -> Result<peerpb::ChangeMembersReply, Status> {
    loop {
        if context.raft.status().leader.is_none() {
            // This member's view of its peers may be enough to reject the change without waiting
            // for a leader.
            let members = context.cluster.members();
            match requested {
                ChangeRequest::Add(add) => may_add(context, &members, add.is_learner)?,
                ChangeRequest::Remove(remove) => {
                    may_remove(context, &members, MemberId(remove.id))?;
                }
                ChangeRequest::Update(_) | ChangeRequest::Promote(_) => {}
            }
        }
        let leader = context.raft.leadership.wait_for_leader().await;
        let leader = leader.map_err(status::from_propose)?;
        let answer = if leader == context.cluster.member_id {
            change_as_leader(context, requested.clone()).await
        } else if let Some(mut client) = context.raft.peers().client(leader, Purpose::Forward) {
            let request = peerpb::ChangeMembersRequest {
                change: Some(requested.clone()),
            };
            let answer = client.change_members(request).await;
            answer.map(tonic::Response::into_inner)
        } else {
            Err(Error::NotLeader.into())
        };
        match answer {
            // `NotLeader` guarantees that nothing was changed, so a retry is safe.
            Err(status) if Error::NotLeader.is(&status) => {
                tokio::time::sleep(LEADER_RETRY_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// Validates and proposes a change. `NotLeader` guarantees that nothing was changed.
pub(in crate::serve::rpc) async fn change_as_leader(
    context: &Context,
    requested: ChangeRequest,
) -> Result<peerpb::ChangeMembersReply, Status> {
    // The member that forwarded the change may have other flags.
    check_schemes(context, &requested)?;
    let lock = context.raft.members.lock().await;
    // A quorum timeout also becomes `NotLeader`: nothing has been proposed yet.
    context
        .confirm_leads()
        .await
        .map_err(|_| Error::NotLeader)?;
    let group = context.raft.members.group(&lock).await;
    let mut group = group.map_err(status::from_propose)?;
    let promotes = matches!(requested, ChangeRequest::Promote(_));
    let change = match validate(context, requested) {
        Ok(change) => change,
        Err(error) => {
            tracing::warn!(%error, "rejecting membership change");
            if promotes {
                metrics::peer::promotion_failed(error.text());
            }
            return Err(error.into());
        }
    };
    let known: Vec<(MemberId, Vec<String>)> = context
        .cluster
        .members()
        .into_iter()
        .map(|member| (MemberId(member.id), member.peer_ur_ls))
        .collect();
    let changed = async {
        context
            .raft
            .members
            .complete_urls(&mut group, &known)
            .await?;
        context.raft.members.change(&mut group, &change).await
    };
    let index = changed.await.map_err(|error| match error {
        ProposeError::NoLeader => Error::NotLeader.into(),
        error => status::from_propose(error),
    })?;
    if promotes {
        metrics::LEARNERS_PROMOTED.inc();
    }
    let member = match &change {
        Change::AddVoter { id, urls } | Change::AddLearner { id, urls } => Some(pb::Member {
            id: id.0,
            peer_ur_ls: urls.clone(),
            is_learner: matches!(change, Change::AddLearner { .. }),
            ..Default::default()
        }),
        _ => None,
    };
    Ok(peerpb::ChangeMembersReply {
        index,
        member,
        members: context.cluster.members(),
    })
}

/// Refuses a peer URL that this member would never connect to.
fn check_schemes(context: &Context, requested: &ChangeRequest) -> Result<(), Status> {
    let urls = match requested {
        ChangeRequest::Add(add) => &add.peer_ur_ls,
        ChangeRequest::Update(update) => &update.peer_ur_ls,
        ChangeRequest::Remove(_) | ChangeRequest::Promote(_) => return Ok(()),
    };
    let mut urls = urls.iter().filter_map(|url| Url::parse(url).ok());
    match urls.find(|url| !url.is_secure()) {
        Some(url) if !context.raft.peers().admits_plaintext_members() => {
            Err(Status::invalid_argument(format!(
                "ballast: the peer URL {url} has no TLS, and member {} requires peer certificates; use https, or first add an http URL to --listen-peer-urls on every member",
                context.cluster.member_id
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the Raft change for a request, if the request is allowed.
fn validate(context: &Context, requested: ChangeRequest) -> Result<Change, Error> {
    let members = context.cluster.members();
    let find = |id: MemberId| members.iter().find(|member| member.id == id.0);
    match requested {
        ChangeRequest::Add(add) => {
            let urls = peer_urls(&add.peer_ur_ls)?;
            may_add(context, &members, add.is_learner)?;
            let id = new_id(&urls);
            if context.cluster.is_removed(id) {
                return Err(Error::MemberNotFound);
            }
            if find(id).is_some() {
                return Err(Error::MemberExist);
            }
            check_urls_are_free(&members, &urls, None)?;
            if !add.is_learner {
                return Ok(Change::AddVoter { id, urls });
            }
            let learners = members.iter().filter(|member| member.is_learner).count();
            if learners >= context.rules.learners_max {
                return Err(Error::TooManyLearners);
            }
            Ok(Change::AddLearner { id, urls })
        }
        ChangeRequest::Promote(promote) => {
            let id = MemberId(promote.id);
            check_ready(context, id)?;
            if context.rules.strict && !enough_started(&members, |_| true, 1, 1) {
                return Err(Error::MemberNotEnoughStarted);
            }
            let member = find(id).ok_or(Error::MemberNotFound)?;
            if !member.is_learner {
                return Err(Error::MemberNotLearner);
            }
            Ok(Change::Promote { id })
        }
        ChangeRequest::Remove(remove) => {
            let id = MemberId(remove.id);
            may_remove(context, &members, id)?;
            find(id).ok_or(Error::MemberNotFound)?;
            Ok(Change::Remove { id })
        }
        ChangeRequest::Update(update) => {
            let id = MemberId(update.id);
            find(id).ok_or(Error::MemberNotFound)?;
            let urls = peer_urls(&update.peer_ur_ls)?;
            check_urls_are_free(&members, &urls, Some(id))?;
            Ok(Change::Update { id, urls })
        }
    }
}

/// Validates peer URLs and sorts them, as the flags are sorted.
pub(super) fn peer_urls(texts: &[String]) -> Result<Vec<String>, Error> {
    let parsed: Result<Vec<Url>, String> = texts.iter().map(|text| Url::parse(text)).collect();
    let mut urls = parsed.map_err(|_| Error::MemberBadURLs)?;
    if urls.is_empty() {
        return Err(Error::MemberBadURLs);
    }
    urls.sort();
    Ok(urls.iter().map(ToString::to_string).collect())
}

/// Derives an added member's id from its URLs and the current time in seconds.
fn new_id(urls: &[String]) -> MemberId {
    let since = clock::wall().duration_since(UNIX_EPOCH);
    let second = since.map_or(0, |since| since.as_secs());
    cluster::member_id(urls, &second.to_string())
}

fn check_urls_are_free(
    members: &[pb::Member],
    urls: &[String],
    own: Option<MemberId>,
) -> Result<(), Error> {
    let taken = members
        .iter()
        .filter(|member| Some(MemberId(member.id)) != own)
        .flat_map(|member| &member.peer_ur_ls)
        .any(|url| urls.contains(url));
    if taken {
        Err(Error::PeerURLExist)
    } else {
        Ok(())
    }
}

/// Whether a majority of voters would be started after a change. The change keeps the voters that
/// match `keeps`, and adds `added` voters of which `started` are started.
fn enough_started(
    members: &[pb::Member],
    keeps: impl Fn(&pb::Member) -> bool,
    added: usize,
    started: usize,
) -> bool {
    let voters = || {
        members
            .iter()
            .filter(|member| !member.is_learner && keeps(member))
    };
    let all = voters().count() + added;
    let running = voters().filter(|member| !member.name.is_empty()).count() + started;
    running > all / 2
}

fn may_add(context: &Context, members: &[pb::Member], is_learner: bool) -> Result<(), Error> {
    if !context.rules.strict {
        return Ok(());
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    let started = members
        .iter()
        .filter(|member| !member.is_learner && !member.name.is_empty())
        .count();
    // A started single-member cluster may always add a second member.
    let second = voters == 1 && started == 1;
    if !is_learner && !second && !enough_started(members, |_| true, 1, 0) {
        return Err(Error::MemberNotEnoughStarted);
    }
    if voters > 1 && healthy_voters(context, members) <= voters.div_ceil(2) {
        return Err(Error::Unhealthy);
    }
    Ok(())
}

fn may_remove(context: &Context, members: &[pb::Member], id: MemberId) -> Result<(), Error> {
    if !context.rules.strict {
        return Ok(());
    }
    if members
        .iter()
        .any(|member| member.id == id.0 && member.is_learner)
    {
        return Ok(());
    }
    if !enough_started(members, |member| member.id != id.0, 0, 0) {
        return Err(Error::MemberNotEnoughStarted);
    }
    // Removing an unreachable member cannot break the active quorum.
    let is_down = context.raft.peers().active_since(id).is_none();
    if id != context.cluster.member_id && is_down {
        return Ok(());
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if healthy_voters(context, members).saturating_sub(1) < 1 + voters.saturating_sub(1) / 2 {
        return Err(Error::Unhealthy);
    }
    Ok(())
}

/// Counts the voters that have been reachable for [`HEALTH_INTERVAL`], including this member.
fn healthy_voters(context: &Context, members: &[pb::Member]) -> usize {
    let now = clock::now();
    let reachable = |id: MemberId| {
        let since = context.raft.peers().active_since(id);
        since.is_some_and(|since| now.saturating_duration_since(since) > HEALTH_INTERVAL)
    };
    members
        .iter()
        .filter(|member| !member.is_learner)
        .map(|member| MemberId(member.id))
        .filter(|id| *id == context.cluster.member_id || reachable(*id))
        .count()
}

/// Checks that a member has at least [`READY_SHARE`] of the leader's log.
fn check_ready(context: &Context, id: MemberId) -> Result<(), Error> {
    let (matched, last) = context
        .raft
        .roster
        .progress_of(id)
        .ok_or(Error::MemberNotFound)?;
    let share = matched as f64 / (last.max(1)) as f64;
    if share < READY_SHARE {
        tracing::error!(
            learner_ready_percent = share,
            ready_percent_threshold = READY_SHARE,
            "rejecting promote learner: learner is not ready"
        );
        return Err(Error::LearnerNotReady);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, is_learner: bool) -> pb::Member {
        pb::Member {
            id,
            name: name.to_owned(),
            is_learner,
            ..Default::default()
        }
    }

    /// The rules of etcd's IsReadyToAddVotingMember, ...RemoveVotingMember and ...PromoteMember.
    #[test]
    fn a_change_must_leave_a_majority_of_started_voters() {
        let three = [
            member(1, "a", false),
            member(2, "b", false),
            member(3, "", false),
        ];
        assert!(!enough_started(&three, |_| true, 1, 0));
        assert!(enough_started(&three, |m| m.id != 3, 0, 0));
        assert!(!enough_started(&three, |m| m.id != 2, 0, 0));
        let one = [member(1, "a", false)];
        assert!(!enough_started(&one, |m| m.id != 1, 0, 0));
        assert!(enough_started(&one, |_| true, 1, 1));
        let with_learner = [member(1, "a", false), member(2, "", true)];
        assert!(enough_started(&with_learner, |_| true, 1, 1));
    }

    #[test]
    fn peer_urls_must_be_valid_and_unused_by_other_members() {
        let mut owner = member(1, "a", false);
        owner.peer_ur_ls = vec!["http://a:1".to_owned()];
        let members = [owner];
        let urls = ["http://a:1".to_owned()];
        assert_eq!(
            check_urls_are_free(&members, &urls, None),
            Err(Error::PeerURLExist)
        );
        assert_eq!(
            check_urls_are_free(&members, &urls, Some(MemberId(1))),
            Ok(())
        );
        assert_eq!(peer_urls(&[]), Err(Error::MemberBadURLs));
        assert_eq!(
            peer_urls(&["not a url".to_owned()]),
            Err(Error::MemberBadURLs)
        );
    }
}
