//! Tests plain peer ports while clients need a user or a certificate: what a sole member withholds,
//! that it still grows and keeps its guards, and which credentials `ballast rebuild` needs.

use ballast_api::ballast::v1::ShareLossesRequest;
use ballast_api::{ballastpeerpb as peerpb, etcdserverpb as pb};
use ballast_testkit::client::peer_request;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::free_port;
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use futures::channel::mpsc;
use futures::stream;
use prost::Message as _;
use serde_json::{Value, json};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::authority::Authority;
use crate::harness::{Cluster, Member, tool};

const FAST: &str = "--bcrypt-cost=4";
/// The ID under which the test calls. No member has it.
const STRANGER: u64 = 0xabc;

/// A sole member with users.
struct Sole {
    cluster: Cluster,
    header: pb::ResponseHeader,
    root: Session,
}

impl Sole {
    async fn start() -> Self {
        let cluster = Cluster::start(1, &[FAST]).await;
        let header = cluster.members[0].status().await.unwrap().header.unwrap();
        let root = session(&cluster.members[0]).enable_auth().await.unwrap();
        Self {
            cluster,
            header,
            root,
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        peer_request(message, STRANGER, &self.header)
    }

    /// Adds a learner without starting it. Returns its index and its ID.
    async fn add_learner(&mut self) -> (usize, Value) {
        let index = self.cluster.add_member();
        let add = json!({"peerURLs": [self.cluster.members[index].peer_url()], "isLearner": true});
        let added = self.root.call("Cluster/MemberAdd", add).await.unwrap();
        (index, added["member"]["ID"].clone())
    }

    /// Leaves the member alone again, but with another member in its past.
    async fn add_and_remove_learner(&mut self) {
        let (_, id) = self.add_learner().await;
        self.remove(&id).await;
    }

    async fn remove(&self, id: &Value) {
        let removed = self.root.call("Cluster/MemberRemove", json!({"ID": id}));
        removed.await.unwrap();

        eventually("the peer port to close", || async {
            let hints = self.request(peerpb::ReadHints::default());
            let mut peer = self.cluster.members[0].peer();
            peer.share_reads(hints).await.err()
        })
        .await;
    }

    async fn heartbeat(&self, previous: Option<peerpb::LogPosition>) -> Result<(), Status> {
        let heartbeat = peerpb::AppendRequest {
            vote: Some(later_leader()),
            previous,
            ..Default::default()
        };
        let mut peer = self.cluster.members[0].peer();
        first_reply(
            peer.heartbeat(self.request(stream::iter([heartbeat])))
                .await,
        )
        .await
    }

    async fn count(&self, key: &str) -> Value {
        let range = self.root.call("KV/Range", json!({"key": key})).await;
        range.unwrap()["count"].clone()
    }
}

fn session(member: &Member) -> Session {
    Session::at(&member.client_url()).unwrap()
}

fn later_leader() -> peerpb::Vote {
    peerpb::Vote {
        term: 100,
        voted_for: STRANGER,
        committed: true,
    }
}

/// A put that apply would take, because it names root.
fn put_as_root(key: &'static str) -> peerpb::Proposals {
    let request = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader {
            id: 1,
            username: "root".to_owned(),
            auth_revision: 1000,
        }),
        put: Some(pb::PutRequest {
            key: key.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let proposals = vec![peerpb::Proposal {
        number: 1,
        request: request.encode_to_vec().into(),
    }];
    peerpb::Proposals { proposals }
}

async fn first_reply<T>(opened: Result<Response<Streaming<T>>, Status>) -> Result<(), Status> {
    opened?.into_inner().message().await.map(drop)
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(outcome: Result<T, Status>) {
    let refusal = outcome.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
}

#[tokio::test]
async fn a_sole_member_with_users_gives_a_stranger_no_data_and_takes_none() {
    let mut sole = Sole::start().await;
    // A member that has always been alone would refuse some of these calls for that reason.
    sole.add_and_remove_learner().await;
    let mut peer = sole.cluster.members[0].peer();
    let before = sole.root.call("Maintenance/Status", json!({})).await;

    let fetch = peerpb::FetchSnapshotRequest::default();
    assert_denied(peer.fetch_snapshot(sole.request(fetch)).await);
    let keys = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
    assert_denied(peer.lease_time_to_live(sole.request(keys)).await);
    let token = peerpb::FindTokenRequest::default();
    assert_denied(peer.find_token(sole.request(token)).await);
    let read = peerpb::ReadIndexRequest::default();
    assert_denied(peer.read_index(sole.request(read)).await);

    let put = stream::iter([put_as_root("k")]);
    assert_denied(peer.propose(sole.request(put)).await);
    let change = peerpb::ChangeMembersRequest::default();
    assert_denied(peer.change_members(sole.request(change)).await);
    let renewal = peerpb::RenewLeasesRequest { ids: vec![1] };
    assert_denied(peer.renew_leases(sole.request(renewal)).await);
    let losses = ShareLossesRequest::default();
    assert_denied(peer.share_losses(sole.request(losses)).await);

    assert_denied(sole.heartbeat(None).await);
    assert_denied(peer.append(sole.request(stream::empty())).await);
    assert_denied(peer.snapshot(sole.request(stream::empty())).await);
    let vote = peerpb::VoteRequest {
        vote: Some(later_leader()),
        ..Default::default()
    };
    assert_denied(peer.vote(sole.request(vote)).await);
    assert_denied(peer.pre_vote(sole.request(vote)).await);
    let transfer = peerpb::TransferLeaderRequest::default();
    assert_denied(peer.transfer_leader(sole.request(transfer)).await);

    let after = sole.root.call("Maintenance/Status", json!({})).await;
    let (before, after) = (before.unwrap(), after.unwrap());
    assert_eq!(after["header"], before["header"]);
}

#[tokio::test]
async fn a_sole_member_with_users_answers_the_guards_and_stops_if_its_cluster_runs_elsewhere() {
    let mut sole = Sole::start().await;
    let mut peer = sole.cluster.members[0].peer();

    let listed = peer.members(peerpb::MembersRequest {}).await.unwrap();
    assert_eq!(listed.get_ref().members.len(), 1);
    let ping = sole.request(peerpb::PingRequest::default());
    assert!(peer.ping(ping).await.unwrap().get_ref().auth);
    let versions = peer.versions(sole.request(peerpb::VersionsRequest {}));
    assert!(!versions.await.unwrap().get_ref().release.is_empty());
    let hash = peer.hash_kv(sole.request(peerpb::HashRequest::default()));
    assert_eq!(hash.await.unwrap().get_ref().hash_revision, 1);

    sole.heartbeat(None).await.unwrap_err();
    let member = &mut sole.cluster.members[0];
    assert_eq!(member.wait_exit().await.code(), Some(1));
    member.wait_for_log("a cluster with the same ID runs").await;
}

#[tokio::test]
async fn a_member_with_users_that_was_set_back_to_a_time_alone_still_stops() {
    let mut sole = Sole::start().await;
    sole.add_and_remove_learner().await;

    let acknowledged = peerpb::LogPosition {
        term: later_leader().term,
        index: 1000,
    };
    sole.heartbeat(Some(acknowledged)).await.unwrap_err();
    let member = &mut sole.cluster.members[0];
    assert!(!member.wait_exit().await.success());
    member.wait_for_log("has lost log entries").await;
}

#[tokio::test]
async fn a_sole_member_with_users_grows_into_a_cluster_over_plain_peer_urls() {
    let mut sole = Sole::start().await;
    sole.root.call("KV/Put", json!({"key": "a"})).await.unwrap();

    let (index, id) = sole.add_learner().await;
    sole.cluster.run(index, "existing");
    sole.cluster.members[index].wait_for_log(READY).await;
    eventually("the promotion", || async {
        let promotion = sole.root.call("Cluster/MemberPromote", json!({"ID": id}));
        promotion.await.ok()
    })
    .await;

    // The login and the write are forwarded to the first member.
    let second = session(&sole.cluster.members[index]);
    let root = eventually("a login", || async { second.login("root").await.ok() }).await;
    let range = root.call("KV/Range", json!({"key": "a"})).await.unwrap();
    assert_eq!(range["count"], "1");
    root.call("KV/Put", json!({"key": "b"})).await.unwrap();
    assert_eq!(sole.count("b").await, "1");
}

#[tokio::test]
async fn a_stream_that_outlasts_the_other_members_takes_no_more_data() {
    let mut sole = Sole::start().await;
    let (_, id) = sole.add_learner().await;
    let (sender, batches) = mpsc::unbounded();
    let mut peer = sole.cluster.members[0].peer();
    let opened = peer.propose(sole.request(batches)).await;

    sender.unbounded_send(put_as_root("before")).unwrap();
    eventually("the first put", || async {
        (sole.count("before").await == "1").then_some(())
    })
    .await;

    sole.remove(&id).await;
    sender.unbounded_send(put_as_root("after")).unwrap();
    // The stream ends at the refused message, with or without an error.
    let _ = first_reply(opened).await;
    assert_ne!(sole.count("after").await, "1");
}

/// Stops a member, and returns the flag for its data.
async fn stop(cluster: &mut Cluster, index: usize) -> String {
    cluster.stop(index).await;
    format!("--data-dir={}", cluster.members[index].data_dir().display())
}

/// Repeats the command until it prints `words`, because the leader may change meanwhile.
async fn rebuild_prints(flags: &[&str], words: &str) {
    eventually(words, || async {
        let (_, printed) = tool(&[&["rebuild"], flags].concat());
        printed.contains(words).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_rebuild_over_plain_peer_urls_needs_the_user_of_a_snapshot() {
    let mut cluster = Cluster::start(3, &[FAST]).await;
    let root = session(&cluster.members[0]).enable_auth().await.unwrap();
    root.add_user("ann", &[["READ", "a", "z"]]).await.unwrap();

    // The first member leads.
    let follower = 1;
    let data_dir = stop(&mut cluster, follower).await;
    root.call("KV/Put", json!({"key": "k"})).await.unwrap();

    rebuild_prints(&[&data_dir], "pass --user, or --cacert").await;
    let ann = format!("--user=ann:{}", password("ann"));
    rebuild_prints(&[&data_dir, &ann], "permission denied").await;
    rebuild_prints(&[&data_dir, "--cert=c"], "not provided: --key").await;

    // The first endpoint is not the leader's.
    let other = cluster.members[2].client_url();
    let login = ["--user", "root", "--password", &password("root")];
    let flags = [&login[..], &["--endpoints", &other, &data_dir]].concat();
    rebuild_prints(&flags, "rebuilt ").await;

    cluster.run(follower, "new");
    let rebuilt = session(&cluster.members[follower]);
    let root = eventually("a login", || async { rebuilt.login("root").await.ok() }).await;
    let range = root.call("KV/Range", json!({"key": "k"})).await.unwrap();
    assert_eq!(range["count"], "1");
}

#[tokio::test]
async fn a_rebuild_over_plain_peer_urls_needs_the_certificate_of_a_snapshot() {
    let authority = Authority::new();
    authority.issue("server", "server", &["127.0.0.1"]);
    for name in ["backup", "maintenance"] {
        authority.issue(name, name, &[]);
    }
    let file = |flag: &str, name: &str| format!("--{flag}={}", authority.file(name).display());
    let own_flags = [
        file("cert-file", "server.crt"),
        file("key-file", "server.key"),
        file("trusted-ca-file", "ca.crt"),
        "--backup-client-cn=backup".to_owned(),
        "--maintenance-client-cn=maintenance".to_owned(),
    ];
    let own_flags = own_flags.each_ref().map(String::as_str);

    // The plain client URL is for the harness, and is not advertised.
    let mut cluster = Cluster::prepare(3, &own_flags);
    for index in 0..3 {
        let plain = cluster.members[index].client_url();
        let secure = format!("https://127.0.0.1:{}", free_port());
        let urls = [
            format!("--listen-client-urls={plain},{secure}"),
            format!("--advertise-client-urls={secure}"),
        ];
        cluster.run_with(index, "new", &urls);
    }
    cluster.ready().await;
    for member in &cluster.members.all {
        member.put_eventually("k", "v").await;
    }
    cluster.wait_for_equal_hashes().await;
    let follower = (cluster.leader().await + 1) % 3;
    let data_dir = stop(&mut cluster, follower).await;

    let cacert = file("cacert", "ca.crt");
    rebuild_prints(&[&data_dir, &cacert], "pass --user, or --cacert").await;
    for (name, words) in [("maintenance", "permission denied"), ("backup", "rebuilt ")] {
        let cert = file("cert", &format!("{name}.crt"));
        let key = file("key", &format!("{name}.key"));
        rebuild_prints(&[&data_dir, &cacert, &cert, &key], words).await;
    }

    // Without users, the member's own certificate is as good as any client's.
    rebuild_prints(&[&own_flags[..], &[&data_dir]].concat(), "rebuilt ").await;

    // The command opens no listener, so this flag needs no client URL beside it.
    let flags = [&own_flags[..], &["--client-cert-auth", &data_dir]].concat();
    rebuild_prints(&flags, "rebuilt ").await;
}
