//! Entries of a newer release are refused: in the log, from a leader and from a follower.

use std::collections::BTreeSet;
use std::path::Path;

use ballast_api::ballastpeerpb as peerpb;
use ballast_api::etcdserverpb::MemberAddRequest;
use ballast_storage::wal::{self, Wal, WalEntry, WalOptions};
use ballast_storage::{LogPosition, StorageError};
use ballast_testkit::client::peer_request;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::TIMEOUT;
use futures::StreamExt as _;
use prost::encoding::{self, DecodeContext};

use crate::binary::ballast;
use crate::fixture::{Fixture, V0_1, checksums};
use crate::member::Member;

const NEWER: &str = "a newer release wrote it";
const KIND_REQUEST: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;
const PUT: u32 = 4;
/// A read through the log, which no release writes.
const RANGE: u32 = 3;
const AUTH_COMMANDS: std::ops::Range<u32> = 1_000..1_300;
const UNKNOWN_FIELD: u32 = 2_047;

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoding::bytes::encode(number, &content.to_vec(), &mut bytes);
    bytes
}

/// Truncates the log after `after` and appends this entry.
fn write_entry(dir: &Path, after: LogPosition, kind: u8, payload: Vec<u8>) {
    let identity = wal::inspect(dir).unwrap().unwrap().identity;
    let wal = Wal::open(WalOptions::new(dir, identity)).unwrap();
    let position = LogPosition {
        index: after.index + 1,
        ..after
    };
    // `close` reports any failure.
    wal.truncate_after(after.index, Box::new(drop));
    wal.append(
        vec![WalEntry {
            position,
            kind,
            payload: payload.into(),
        }],
        Box::new(drop),
    );
    wal.close().unwrap();
}

/// The numbers of the commands of `InternalRaftRequest`, read from its definition so that a new one
/// is tested too.
fn command_numbers() -> BTreeSet<u32> {
    let proto = include_str!("../../api/proto/raft_internal.proto");
    let (_, message) = proto.split_once("message InternalRaftRequest {").unwrap();
    let fields = message.split_once('}').unwrap().0.split(';');
    fields
        .filter_map(|field| field.split_once(" = "))
        .filter(|(name, _)| !name.ends_with(" header") && !name.ends_with(" ID"))
        .map(|(_, number)| number.parse().unwrap())
        .collect()
}

fn field_numbers_in_log(dir: &Path) -> BTreeSet<u32> {
    let mut numbers = BTreeSet::new();
    wal::dump::entries::<StorageError>(dir, &mut |mut entry| {
        while entry.kind == KIND_REQUEST && !entry.payload.is_empty() {
            let (number, form) = encoding::decode_key(&mut entry.payload).unwrap();
            encoding::skip_field(form, number, &mut entry.payload, DecodeContext::default())
                .unwrap();
            numbers.insert(number);
        }
        Ok(())
    })
    .unwrap();
    numbers
}

/// A command counts as applied if it is in the log that `opens` replays. A release that adds a
/// command must add a fixture that contains it.
#[tokio::test]
async fn every_field_of_a_request_is_applied_or_refused() {
    let fixture = Fixture::unpack(V0_1, "commands");
    let log = fixture.path("m0/member/wal");
    let last = wal::inspect(&log).unwrap().unwrap().last;
    let mut refused = &command_numbers() - &field_numbers_in_log(&log);
    // These have an entry kind of their own; see `auth`.
    refused.retain(|number| !AUTH_COMMANDS.contains(number));
    assert_eq!(refused, [RANGE].into());
    for number in refused {
        write_entry(&log, last, KIND_REQUEST, field(number, &[]));
        Member::spawn(&fixture.path("m0"), &[])
            .assert_fails_with(&["command", NEWER])
            .await;
    }
}

#[tokio::test]
async fn a_newer_entry_in_the_log_is_refused_before_any_file_changes() {
    let fixture = Fixture::unpack(V0_1, "killed");
    let (dir, log) = (fixture.path("m0"), fixture.path("m0/member/wal"));
    let last = wal::inspect(&log).unwrap().unwrap().last;
    for (kind, payload) in [
        (KIND_REQUEST, field(PUT, &field(UNKNOWN_FIELD, &[]))),
        (KIND_REQUEST, field(RANGE, &[])),
        (KIND_MEMBERSHIP, field(UNKNOWN_FIELD, &[])),
        (9, Vec::new()),
    ] {
        write_entry(&log, last, kind, payload);
        let before = checksums(&dir);
        let place = format!("log entry {}", last.index + 1);
        Member::spawn(&dir, &[])
            .assert_fails_with(&[".wal", &place, NEWER])
            .await;
        let check = ballast().arg("check").arg(&dir).output().unwrap();
        assert!(
            String::from_utf8_lossy(&check.stdout).contains(NEWER),
            "{check:?}"
        );
        assert_eq!(checksums(&dir), before);
    }
}

/// A stream of one message from the member `abc` of the same cluster, which stays open.
async fn from_peer<T>(
    to: &Member,
    message: T,
) -> tonic::Request<impl futures::Stream<Item = T> + use<T>> {
    let header = to.status().await.header.unwrap();
    let stream = futures::stream::iter([message]).chain(futures::stream::pending());
    peer_request(stream, 0xabc, &header)
}

#[tokio::test]
async fn a_leader_refuses_a_proposal_that_it_cannot_apply_whole() {
    let fixture = Fixture::unpack(V0_1, "closed");
    let member = Member::start(&fixture.path("m0"), &[]).await;
    let put = [field(1, b"key"), field(UNKNOWN_FIELD, &[])].concat();
    for request in [field(PUT, &put), field(RANGE, &[]), Vec::new()] {
        let proposals = vec![peerpb::Proposal {
            number: 1,
            request: request.into(),
        }];
        let request = from_peer(&member, peerpb::Proposals { proposals }).await;
        let mut refusals = member.peer().propose(request).await.unwrap().into_inner();
        let refusal = tokio::time::timeout(TIMEOUT, refusals.next())
            .await
            .expect("a refusal");
        assert_eq!(
            refusal.unwrap().unwrap().reason(),
            peerpb::refusal::Reason::Unreadable
        );
    }
    fixture.assert_served_by(&member).await;
}

/// If the member stayed up, it would serve its old data for ever.
#[tokio::test]
async fn a_member_stops_when_its_leader_sends_a_newer_entry() {
    let fixture = Fixture::unpack(V0_1, "closed");
    let member = Member::start(&fixture.path("m0"), &[]).await;
    // A founder that has never added a member accepts no other leader.
    let learner = MemberAddRequest {
        peer_ur_ls: vec![local_url(free_port())],
        is_learner: true,
    };
    member.client().cluster.member_add(learner).await.unwrap();

    let status = member.status().await;
    let (term, index) = (status.raft_term, status.raft_index);
    let append = peerpb::AppendRequest {
        vote: Some(peerpb::Vote {
            term: term + 1,
            voted_for: 0xabc,
            committed: true,
        }),
        previous: Some(peerpb::LogPosition { term, index }),
        entries: vec![peerpb::Entry {
            term: term + 1,
            index: index + 1,
            kind: KIND_REQUEST.into(),
            payload: field(RANGE, &[]).into(),
        }],
        ..Default::default()
    };
    let _open = member.peer().append(from_peer(&member, append).await).await;
    member.assert_fails_with(&[NEWER]).await;
}
