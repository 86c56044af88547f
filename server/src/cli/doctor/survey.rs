//! Asks each endpoint for its status, its list of members and its use of space.
//!
//! None of these calls needs a quorum, but a login does.

use std::str::FromStr;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::ballast::v1::{Mismatch, PeerTimings, Timings, UsageRequest, UsageResponse};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{
    Member, MemberListRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use ballast_api::supervision::{self, status};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Response;
use tonic::metadata::MetadataMap;

use crate::cli::connect::ClientArgs;
use crate::client::{ClientError, Connection, Credentials, Endpoints};
use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;

/// For a connection, a login and the answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a sound store gets for an election, its first probes, or the entries in flight.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// What one member says of itself.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) url: String,
    pub(super) name: String,
    pub(super) header: ResponseHeader,
    pub(super) status: StatusResponse,
    pub(super) metadata: MetadataMap,
    pub(super) timings: Option<Timings>,
    pub(super) mismatches: Vec<Mismatch>,
    /// Empty from a learner.
    pub(super) members: Vec<Member>,
    /// None from etcd, from a learner, and for a user who may not ask.
    pub(super) usage: Option<UsageResponse>,
}

impl Answer {
    pub(super) fn id(&self) -> MemberId {
        MemberId(self.header.member_id)
    }

    pub(super) fn leads(&self) -> bool {
        self.status.leader == self.header.member_id
    }

    pub(super) fn role(&self) -> &'static str {
        if self.status.is_learner {
            "learner"
        } else if self.leads() {
            "leader"
        } else {
            "follower"
        }
    }

    /// A value of the metadata of Status. etcd has none.
    pub(super) fn reported<T: FromStr>(&self, key: &str) -> Option<T> {
        self.metadata.get(key)?.to_str().ok()?.parse().ok()
    }

    pub(super) fn release(&self) -> Option<String> {
        self.reported(status::RELEASE)
    }

    /// Whether both answers come from one process. IDs do not tell, because stores that were
    /// founded with the same flags have the same ones.
    fn is_same_server(&self, other: &Self) -> bool {
        match [self, other].map(|answer| answer.reported::<u64>(status::PROCESS)) {
            [None, None] => {
                self.has_ids_of(other)
                    && self.status.leader == other.status.leader
                    && self.own_row() == other.own_row()
            }
            [own, others] => own == others,
        }
    }

    pub(super) fn has_ids_of(&self, other: &Self) -> bool {
        self.header.cluster_id == other.header.cluster_id && self.id() == other.id()
    }

    fn own_row(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.id().0)
    }

    pub(super) fn peers(&self) -> &[PeerTimings] {
        self.timings.as_ref().map_or(&[], |timings| &timings.peers)
    }

    pub(super) fn silent_peers(&self) -> impl Iterator<Item = &PeerTimings> {
        self.peers()
            .iter()
            .filter(|peer| peer.round_trip_us.is_none())
    }

    /// Asks for the member's status, and keeps the rest.
    async fn refresh(&mut self, connection: &Connection) -> Result<(), ClientError> {
        let call = async |channel| {
            let response = MaintenanceClient::new(channel)
                .status(StatusRequest {})
                .await;
            response.map(Response::new)
        };
        (self.metadata, self.status, _) = connection.call(call).await?.into_parts();

        self.header = self.status.header.unwrap_or_default();
        self.timings = supervision::timings(&self.metadata);
        self.mismatches = supervision::mismatches(&self.metadata).mismatches;
        Ok(())
    }

    /// Whether the member has a leader and sound links, and sees nobody below `index`.
    fn is_settled(&self, index: u64) -> bool {
        let mut indexes = self.peers().iter().filter_map(|peer| peer.applied_index);
        self.status.leader != 0
            && self.status.raft_applied_index >= index
            && self.silent_peers().next().is_none()
            && (self.peers().iter()).all(|peer| peer.inbound_failure.is_none())
            && indexes.all(|applied| applied >= index)
    }
}

/// An endpoint that gave no status.
pub(super) struct Failure {
    pub(super) url: String,
    /// None if it did not answer in time.
    pub(super) error: Option<ClientError>,
    /// The port accepts connections, but answers neither a request nor a TLS handshake.
    pub(super) is_mute: bool,
}

impl Failure {
    async fn new(url: &Url, error: Option<ClientError>) -> Self {
        // A host that drops packets times out too, and only a bare connection tells the two apart.
        let has_timed_out = match &error {
            None | Some(ClientError::Timeout(_)) => true,
            Some(ClientError::Unreachable(why)) => why.contains(channel::TIMED_OUT),
            Some(_) => false,
        };
        let (bare_url, dial) = (url.without_tls(), Dial::new(None, SETTLE_TIME));
        let is_mute = has_timed_out
            && (url.host().is_none() || channel::connect(&bare_url, &dial).await.is_ok());

        Self {
            url: url.to_string(),
            error,
            is_mute,
        }
    }

    pub(super) fn is(&self, refusal: Error) -> bool {
        self.error.as_ref().is_some_and(|error| error.is(refusal))
    }
}

pub(super) struct Survey<'a> {
    pub(super) client: &'a ClientArgs,
    /// Each server once, by name.
    pub(super) answers: Vec<Answer>,
    pub(super) failures: Vec<Failure>,
    /// What a member would say of this program's own certificates.
    pub(super) own_reminders: Vec<String>,
    /// The last entry that was committed when the survey began.
    pub(super) committed_index: u64,
}

impl<'a> Survey<'a> {
    pub(super) async fn take(client: &'a ClientArgs) -> Result<Self, ClientError> {
        let endpoints = client.resolve().await?;
        let expiries = endpoints.tls.iter().flat_map(|tls| tls.expiries());
        let own_reminders = expiries.filter_map(|expiry| expiry.reminder()).collect();
        let (mut reached, failures) = ask_all(endpoints).await;

        let indexes = reached.iter().map(|member| member.answer.status.raft_index);
        let committed_index = indexes.max().unwrap_or(0);
        // Members whose data differs will not settle.
        if reached
            .iter()
            .all(|member| member.answer.mismatches.is_empty())
        {
            let settling = reached
                .iter_mut()
                .map(|member| member.settle(committed_index, &failures));
            let _ = timeout(SETTLE_TIME, join_all(settling)).await;

            // An election since a member's last answer must not look like two stores.
            let last_looks =
                (reached.iter_mut()).map(|member| member.answer.refresh(&member.connection));
            let _ = timeout(SETTLE_TIME, join_all(last_looks)).await;
        }

        // Two endpoints may lead to one member.
        let mut answers: Vec<Answer> = Vec::new();
        for Reached { answer, .. } in reached {
            if !answers.iter().any(|known| known.is_same_server(&answer)) {
                answers.push(answer);
            }
        }
        answers.sort_by(|one, other| one.name.cmp(&other.name));

        Ok(Self {
            client,
            answers,
            failures,
            own_reminders,
            committed_index,
        })
    }

    /// The members that speak for the store. One on the wrong side of a mismatch does not, and may
    /// name an earlier leader.
    pub(super) fn sound(&self) -> impl Iterator<Item = &Answer> {
        self.answers.iter().filter(|answer| {
            let mut mismatches = self.answers.iter().flat_map(|other| &other.mismatches);
            !mismatches.any(|found| found.blames(answer.id()))
        })
    }

    /// The newest list of members.
    pub(super) fn members(&self) -> &[Member] {
        let listing = self
            .answers
            .iter()
            .filter(|answer| !answer.members.is_empty());
        let newest = listing.max_by_key(|answer| answer.status.raft_applied_index);
        newest.map_or(&[], |answer| &answer.members)
    }

    pub(super) fn name_of(&self, id: u64) -> String {
        name_in(self.members(), id)
    }

    /// Completes a command with the flags that lead to the voters that can serve it.
    pub(super) fn command(&self, command: &str) -> String {
        let can_serve = |answer: &&Answer| !answer.status.is_learner && answer.status.leader != 0;
        let mut urls: Vec<_> = self
            .sound()
            .filter(can_serve)
            .map(|answer| &answer.url[..])
            .collect();
        if urls.is_empty() {
            urls.extend(self.answers.iter().map(|answer| &answer.url[..]));
        }
        self.client.command(command, &urls.join(","))
    }
}

/// A member's name, or its ID if it has never run. Timings name their peers in the same way.
fn name_in(members: &[Member], id: u64) -> String {
    let named = members
        .iter()
        .find(|member| member.id == id && !member.name.is_empty());
    named.map_or_else(|| MemberId(id).to_string(), |member| member.name.clone())
}

struct Reached {
    connection: Connection,
    answer: Answer,
}

impl Reached {
    /// Asks again for as long as the answer may be that of a passing state.
    async fn settle(&mut self, index: u64, failures: &[Failure]) {
        // The member may not have noticed yet that a peer has just gone.
        let may_lose_peer = !failures.is_empty() && !self.answer.peers().is_empty();
        while may_lose_peer || !self.answer.is_settled(index) {
            sleep(LOOK_INTERVAL).await;
            // After a failure the last answer stands, and the peers report a member that has gone.
            let _ = self.answer.refresh(&self.connection).await;
        }
    }
}

async fn ask_all(mut endpoints: Endpoints) -> (Vec<Reached>, Vec<Failure>) {
    let results = join_all(endpoints.urls.iter().map(|url| ask(&endpoints, url))).await;

    // A learner lets nobody log in, but accepts the token of a voter.
    let token = results
        .iter()
        .flatten()
        .find_map(|member| member.connection.token());
    let has_voter = results.iter().any(Result::is_ok);
    endpoints.options.credentials = token.map(Credentials::Token);

    let (mut reached, mut failures) = (Vec::new(), Vec::new());
    for (url, result) in endpoints.urls.iter().zip(results) {
        let result = match result {
            Err(failure) if has_voter && failure.is(Error::NotSupportedForLearner) => {
                ask(&endpoints, url).await
            }
            result => result,
        };
        match result {
            Ok(member) => reached.push(member),
            Err(failure) => failures.push(failure),
        }
    }
    (reached, failures)
}

async fn ask(endpoints: &Endpoints, url: &Url) -> Result<Reached, Failure> {
    let mut answer = Answer {
        url: url.to_string(),
        ..Answer::default()
    };
    let connect = async {
        let connection = endpoints.connect_to(url).await?;
        answer.refresh(&connection).await.map(|()| connection)
    };
    let connection = match timeout(ANSWER_TIMEOUT, Box::pin(connect)).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return Err(Failure::new(url, Some(error)).await),
        Err(_) => return Err(Failure::new(url, None).await),
    };

    // The status is worth having even if these are refused, or never come.
    let details = async {
        let request = MemberListRequest {
            linearizable: false,
        };
        let list = async |channel| ClusterClient::new(channel).member_list(request).await;
        answer.members = connection.call(list).await.unwrap_or_default().members;
        answer.usage = usage(&connection).await;
    };
    let _ = timeout(ANSWER_TIMEOUT, Box::pin(details)).await;

    answer.name = match &answer.timings {
        Some(timings) => timings.member.clone(),
        None => name_in(&answer.members, answer.header.member_id),
    };
    Ok(Reached { connection, answer })
}

async fn usage(connection: &Connection) -> Option<UsageResponse> {
    // A maintenance certificate may ask only by resource.
    for by_resource in [false, true] {
        let request = UsageRequest {
            by_resource,
            ..UsageRequest::default()
        };
        let call = async |channel| InsightClient::new(channel).usage(request.clone()).await;
        match connection.call(call).await {
            Err(error) if error.is(Error::PermissionDenied) => {}
            result => return result.ok(),
        }
    }
    None
}
