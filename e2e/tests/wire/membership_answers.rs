//! Checks the first answer of each membership call, for each role of the asked and the changed
//! member. No call is repeated, because a retry hides a change that worked and reported an error.
//!
//! `BALLAST_STORE=etcd` expects the same answers from real etcd.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait::wait_for;
use ballast_testkit::ports::{free_port, local_url};
use futures::future::try_join_all;
use tonic::Status;

const TIMEOUT: Duration = Duration::from_mins(1);
/// A stall of the machine must change no role, and no answer may depend on the cluster's age.
const FLAGS: [&str; 3] = [
    "--election-timeout=5000",
    "--strict-reconfig-check=false",
    "--max-learners=2",
];
const UNKNOWN_ID: u64 = 5;
const VOTERS: [Role; 2] = [Role::Leader, Role::Follower];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    OtherFollower,
    Learner,
}

#[derive(Clone, Debug)]
enum Call {
    List { linearizable: bool },
    Add { urls: Vec<String>, is_learner: bool },
    Update { id: u64, url: String },
    Promote(u64),
    Remove(u64),
    MoveLeader(u64),
}

/// How many members an answer lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Listed {
    voters: usize,
    learners: usize,
}

/// The answer of a successful move of the leader, which has no list.
const MOVED: Result<Listed, Error> = Ok(listed(0, 0));

const fn listed(voters: usize, learners: usize) -> Listed {
    Listed { voters, learners }
}

impl Call {
    /// Returns the members that the answer lists.
    async fn send(self, mut client: Client) -> Result<Vec<pb::Member>, Status> {
        let cluster = &mut client.cluster;
        Ok(match self {
            Call::List { linearizable } => {
                let request = pb::MemberListRequest { linearizable };
                cluster.member_list(request).await?.into_inner().members
            }
            Call::Add { urls, is_learner } => {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: urls,
                    is_learner,
                };
                cluster.member_add(request).await?.into_inner().members
            }
            Call::Update { id, url } => {
                let request = pb::MemberUpdateRequest {
                    id,
                    peer_ur_ls: vec![url],
                };
                cluster.member_update(request).await?.into_inner().members
            }
            Call::Promote(id) => {
                let request = pb::MemberPromoteRequest { id };
                cluster.member_promote(request).await?.into_inner().members
            }
            Call::Remove(id) => {
                let request = pb::MemberRemoveRequest { id };
                cluster.member_remove(request).await?.into_inner().members
            }
            Call::MoveLeader(target_id) => {
                let request = pb::MoveLeaderRequest { target_id };
                client.maintenance.move_leader(request).await?;
                Vec::new()
            }
        })
    }
}

struct Store {
    members: Members,
    voters: usize,
}

impl Store {
    async fn start(voters: usize) -> Result<Self> {
        let members = Members::start(Setup::new(Program::chosen()?, &FLAGS), voters).await?;
        Ok(Self { members, voters })
    }

    async fn start_with_learner() -> Result<Self> {
        let mut store = Self::start(3).await?;
        store.members.add(true).await?;
        store.members.wait_healthy(TIMEOUT).await?;
        Ok(store)
    }

    async fn index(&self, role: Role) -> Result<usize> {
        let leader = self.members.leader().await?;
        Ok(match role {
            Role::Leader => leader,
            Role::Follower => (leader + 1) % self.voters,
            Role::OtherFollower => (leader + 2) % self.voters,
            Role::Learner => self.voters,
        })
    }

    async fn id(&self, role: Role) -> Result<u64> {
        self.members.id(self.index(role).await?).await
    }

    async fn ask(&self, asked: Role, call: Call) -> Result<Result<Vec<pb::Member>, Status>> {
        let client = self.members.client(self.index(asked).await?)?;
        let answer = tokio::time::timeout(TIMEOUT, call.send(client)).await;
        answer.context("the member did not answer")
    }

    /// Makes one call, and checks its answer. A learner refuses every call.
    async fn expect(
        &self,
        asked: Role,
        call: Call,
        expected: Result<Listed, Error>,
    ) -> Result<Vec<pb::Member>> {
        let expected = match asked {
            Role::Learner => Err(Error::NotSupportedForLearner),
            _ => expected,
        };
        let what = format!("{call:x?} at the {asked:?}");
        let answer = self.ask(asked, call).await.context(what.clone())?;
        check(&answer, expected).context(what)?;
        Ok(answer.unwrap_or_default())
    }
}

fn check(answer: &Result<Vec<pb::Member>, Status>, expected: Result<Listed, Error>) -> Result<()> {
    let is_expected = match (answer, expected) {
        (Ok(members), Ok(Listed { voters, learners })) => {
            let listed_learners = members.iter().filter(|member| member.is_learner).count();
            (members.len(), listed_learners) == (voters + learners, learners)
        }
        (Err(status), Err(error)) => error.is(status),
        _ => false,
    };
    ensure!(is_expected, "the answer is {answer:?}, not {expected:?}");
    Ok(())
}

fn unused_url() -> String {
    local_url(free_port())
}

/// Makes the calls about a running member that leave it in the cluster.
async fn ask_about_running_member(store: &mut Store, asked: Role, changed: Role) -> Result<()> {
    let id = store.id(changed).await?;
    let own_url = store.members[store.index(changed).await?].peer_url();

    // With the same URLs in the same second, the new id would be the member's own.
    let again = Call::Add {
        urls: vec![own_url.clone(), unused_url()],
        is_learner: false,
    };
    store.expect(asked, again, Err(Error::PeerURLExist)).await?;

    // An administrator announces the new address before the member listens on it.
    for url in [unused_url(), own_url] {
        let update = Call::Update { id, url };
        store.expect(asked, update, Ok(listed(3, 1))).await?;
    }

    if changed != Role::Learner {
        let refusal = Err(Error::MemberNotLearner);
        store.expect(asked, Call::Promote(id), refusal).await?;
    }

    let expected = match (asked, changed) {
        (Role::Leader, Role::Learner) => Err(Error::BadLeaderTransferee),
        (Role::Leader, _) => MOVED,
        _ => Err(Error::NotLeader),
    };
    store.expect(asked, Call::MoveLeader(id), expected).await?;
    store.members.wait_healthy(TIMEOUT).await
}

/// Adds a member that never starts, changes it and removes it.
async fn ask_about_new_member(store: &Store, asked: Role, is_learner: bool) -> Result<()> {
    let url = unused_url();
    let grown = if is_learner {
        Ok(listed(3, 2))
    } else {
        Ok(listed(4, 1))
    };
    let add = Call::Add {
        urls: vec![url.clone()],
        is_learner,
    };
    let members = store.expect(asked, add, grown).await?;
    let added = members.iter().find(|row| row.peer_ur_ls.contains(&url));
    let id = added.map_or(UNKNOWN_ID, |member| member.id);

    let update = Call::Update {
        id,
        url: unused_url(),
    };
    let no_transferee = match asked {
        Role::Leader => Error::BadLeaderTransferee,
        _ => Error::NotLeader,
    };
    for (call, expected) in [
        // The asked member has applied the change by the time it answers.
        (
            Call::List {
                linearizable: false,
            },
            grown,
        ),
        (Call::List { linearizable: true }, grown),
        (Call::Promote(id), Err(Error::LearnerNotReady)),
        (update.clone(), grown),
        (Call::Remove(id), Ok(listed(3, 1))),
        (Call::Remove(id), Err(Error::MemberNotFound)),
        (Call::Promote(id), Err(Error::MemberNotFound)),
        (update, Err(Error::MemberNotFound)),
        (Call::MoveLeader(id), Err(no_transferee)),
    ] {
        store.expect(asked, call, expected).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_answers_about_each_role() -> Result<()> {
    let mut store = Store::start_with_learner().await?;
    for asked in [Role::Leader, Role::Follower, Role::Learner] {
        for is_learner in [true, false] {
            ask_about_new_member(&store, asked, is_learner).await?;
        }
        for changed in [
            Role::Leader,
            Role::Follower,
            Role::OtherFollower,
            Role::Learner,
        ] {
            let answers = ask_about_running_member(&mut store, asked, changed).await;
            answers.with_context(|| format!("the call was about the {changed:?}"))?;
        }
    }
    Ok(())
}

async fn promote_learner(asked: Role) -> Result<()> {
    let store = Store::start_with_learner().await?;
    let promote = Call::Promote(store.id(Role::Learner).await?);
    let refusal = Err(Error::NotSupportedForLearner);
    store
        .expect(Role::Learner, promote.clone(), refusal)
        .await?;

    // Only this refusal, which changes nothing, tells that the learner still lags.
    let answer = wait_for("a learner that is in sync", TIMEOUT, || async {
        let answer = store.ask(asked, promote.clone()).await?;
        let lags = check(&answer, Err(Error::LearnerNotReady)).is_ok();
        Ok((!lags).then_some(answer))
    });
    check(&answer.await?, Ok(listed(4, 0))).with_context(|| format!("at the {asked:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_voter_promotes_a_running_learner() -> Result<()> {
    try_join_all(VOTERS.map(promote_learner)).await.map(drop)
}

async fn remove_learner(asked: Role) -> Result<()> {
    let store = Store::start_with_learner().await?;
    for changed in [Role::Leader, Role::Follower, Role::Learner] {
        let remove = Call::Remove(store.id(changed).await?);
        let refusal = Err(Error::NotSupportedForLearner);
        store.expect(Role::Learner, remove, refusal).await?;
    }

    let remove = Call::Remove(store.id(Role::Learner).await?);
    store
        .expect(asked, remove, Ok(listed(3, 0)))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_voter_removes_a_running_learner() -> Result<()> {
    try_join_all(VOTERS.map(remove_learner)).await.map(drop)
}

async fn remove_voter(voters: usize, asked: Role, changed: Role) -> Result<()> {
    let store = Store::start(voters).await?;
    let remove = Call::Remove(store.id(changed).await?);
    let answer = store.ask(asked, remove).await?;

    // etcd sometimes stops before it has answered its own removal.
    let has_stopped = check(&answer, Err(Error::Stopped)).is_ok();
    if has_stopped && asked == changed && store.members.setup.program.is_etcd() {
        return Ok(());
    }
    check(&answer, Ok(listed(voters - 1, 0)))
        .with_context(|| format!("the {asked:?} removed the {changed:?}"))
}

/// Each removal needs a cluster of its own. They start side by side, because most of their time is
/// the wait for a first election.
async fn remove_voters(voters: usize, changed: &[Role]) -> Result<()> {
    for asked in VOTERS {
        let remove = |&changed| remove_voter(voters, asked, changed);
        try_join_all(changed.iter().map(remove)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_three_voters_removes_each_voter_and_itself() -> Result<()> {
    remove_voters(3, &[Role::Leader, Role::Follower, Role::OtherFollower]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_two_voters_removes_the_other_and_itself() -> Result<()> {
    remove_voters(2, &[Role::Leader, Role::Follower]).await
}
