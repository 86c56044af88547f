//! Tests the findings for states that a test cannot cheaply give a real member.

use ballast_api::ballast::v1::{Mismatch, Timings};
use ballast_api::etcdserverpb::Member;
use ballast_api::supervision::status;
use ballast_text::mirror::{DECIDED_PREFIX, WRITE_BLOCK_PREFIX};
use clap::{Args as _, FromArgMatches as _};

use super::*;

const INDEX: u64 = 9;

/// Judges a sound leader and its follower after `change`, as `ballast doctor` does.
fn judge(change: impl FnOnce(&mut [Answer])) -> Verdict {
    let mut answers = [1, 2].map(|id| {
        let mut answer = Answer {
            name: format!("m{id}"),
            timings: Some(Timings::default()),
            ..Answer::default()
        };
        answer.header.member_id = id;
        (answer.status.leader, answer.status.raft_applied_index) = (1, INDEX);
        answer.status.db_size_quota = 1000;
        report(&mut answer, status::RELEASE, "0.7.0");
        answer
    });
    change(&mut answers);

    let parser = ClientArgs::augment_args(clap::Command::new("doctor"));
    let client = ClientArgs::from_arg_matches(&parser.get_matches_from(["doctor"])).unwrap();
    let survey = Survey {
        client: &client,
        answers: answers.into(),
        failures: Vec::new(),
        own_reminders: Vec::new(),
        committed_index: INDEX,
    };

    let mut verdict = Verdict::default();
    judge_store(&survey, &mut Speed::default(), &mut verdict);
    verdict
}

/// Lists the severity and the kind of each finding.
fn findings(change: impl FnOnce(&mut [Answer])) -> String {
    let printed = judge(change).to_json();
    let found = printed["findings"].as_array().unwrap().iter();
    let found = found.map(|finding| format!("{} {}", finding["severity"], finding["kind"]));
    found.collect::<Vec<_>>().join(", ").replace('"', "")
}

fn member(id: u64) -> Member {
    Member {
        id,
        name: format!("m{id}"),
        ..Member::default()
    }
}

fn report(answer: &mut Answer, key: &'static str, value: &str) {
    answer.metadata.insert(key, value.parse().unwrap());
}

#[test]
fn a_member_that_is_behind_or_older_is_only_a_warning() {
    assert_eq!(findings(|_| ()), "");
    let behind = findings(|all| all[1].status.raft_applied_index -= 1);
    assert_eq!(behind, "warning MemberBehind");
    let older = findings(|all| report(&mut all[1], status::RELEASE, "0.6.0"));
    assert_eq!(older, "warning Settings");
}

#[test]
fn members_below_the_floor_get_a_warning_although_their_releases_are_equal() {
    let older = findings(|all| {
        for answer in all {
            report(answer, status::RELEASE, "0.5.0");
        }
    });
    assert!(older.starts_with("warning Settings"), "{older}");
}

#[test]
fn what_is_full_is_a_problem_only_if_writes_are_refused() {
    let disk = |index: usize| findings(|all| report(&mut all[index], status::DISK_FULL, "true"));
    assert_eq!([0, 1].map(disk), ["problem DiskFull", "warning DiskFull"]);
    let free = |bytes| findings(|all| report(&mut all[0], status::DISK_FREE, bytes));
    assert_eq!(
        ["0", "9000000"].map(free),
        ["warning DiskFull", "warning LowDiskSpace"]
    );

    let database = |in_use| {
        findings(|all| (all[1].status.db_size, all[1].status.db_size_in_use) = (1000, in_use))
    };
    assert_eq!(
        [500, 850, 990].map(database),
        ["", "warning NearQuota", "problem NoSpace"]
    );

    let memory = |bytes| {
        findings(|all| {
            report(&mut all[0], status::INDEX_LIMIT_BYTES, "100");
            report(&mut all[0], status::INDEX_BYTES, bytes);
        })
    };
    assert_eq!(
        ["90", "100"].map(memory),
        ["warning MemoryFull", "problem MemoryFull"]
    );
}

#[test]
fn a_peer_with_an_expired_certificate_is_not_said_to_be_down() {
    let found = findings(|all| {
        all[0].timings.as_mut().unwrap().peers.push(PeerTimings {
            peer: "m3".to_owned(),
            failure: "x509: certificate has expired or is not yet valid".to_owned(),
            ..PeerTimings::default()
        });
    });
    assert_eq!(found, "problem CertificateExpired");
}

#[test]
fn the_alarm_of_etcd_comes_before_its_lack_of_timings() {
    let found = findings(|all| {
        all[0].timings = None;
        all[0].metadata.clear();
        all[0].status.errors = vec!["memberID:1  alarm:NOSPACE ".to_owned()];
    });
    assert_eq!(found, "problem NoSpace, problem NoTimings");
}

#[test]
fn no_alarm_of_a_store_that_has_moved_is_to_be_cleared() {
    let (block, decided) = (WRITE_BLOCK_PREFIX << 32, DECIDED_PREFIX << 32);
    for (alarms, advice) in [
        (vec![(block, "NOSPACE")], "repeat its command"),
        (
            vec![(block, "CORRUPT"), (1, "NOSPACE")],
            "repeat its command",
        ),
        (
            vec![(block, "CORRUPT"), (2, "CORRUPT")],
            "repeat its command",
        ),
        (
            vec![(block, "CORRUPT"), (decided, "CORRUPT")],
            "so finish it",
        ),
    ] {
        let errors = alarms
            .iter()
            .map(|(id, name)| format!("memberID:{id}  alarm:{name} "));
        let verdict = judge(|all| all[0].status.errors = errors.collect());
        let text = verdict.render();
        assert!(text.contains(advice) && !verdict.has_commands(), "{text}");
    }
}

#[test]
fn no_command_goes_to_two_stores() {
    let verdict = judge(|all| {
        all[0].header.cluster_id = 7;
        all[0].status.errors = vec!["alarm:NOSPACE".to_owned(), "alarm:CORRUPT".to_owned()];
    });
    assert!(verdict.has(Kind::TwoStores) && !verdict.has_commands());
}

#[test]
fn a_store_that_was_not_asked_is_to_be_examined_before_anything_is_emptied() {
    // The two members that answer are in one cluster, or in two.
    for cluster_id in [0, 7] {
        let verdict = judge(|all| {
            all[0].header.cluster_id = cluster_id;
            all[0].timings.as_mut().unwrap().peers.push(PeerTimings {
                peer: "m3".to_owned(),
                failure: "cluster ID mismatch".to_owned(),
                ..PeerTimings::default()
            });
        });

        assert!(verdict.has(Kind::PeerRefused) && !verdict.has(Kind::MemberDown));
        let printed = verdict.to_json().to_string();
        let place = |words| printed.find(words).expect(words);
        assert!(place("before you change anything") < place("directories aside"));
    }
}

#[test]
fn no_removal_is_offered_without_a_leader_although_a_mismatch_hides_the_lost_quorum() {
    let offers_removal = |leader| {
        let verdict = judge(|all| {
            all[0].mismatches = vec![Mismatch::default()];
            all[0].timings.as_mut().unwrap().peers.push(PeerTimings {
                peer: "m3".to_owned(),
                ..PeerTimings::default()
            });
            for answer in all {
                answer.status.leader = leader;
                answer.members = Vec::from([1, 2, 3].map(member));
            }
        });

        assert!(verdict.has(Kind::DataMismatch) && verdict.has(Kind::MemberDown));
        verdict
            .to_json()
            .to_string()
            .contains("it is lost for good")
    };
    assert_eq!([1, 0].map(offers_removal), [true, false]);
}

#[test]
fn a_peer_with_a_wrong_certificate_is_not_said_to_be_down_but_one_without_an_address_is() {
    for (failure, expected) in [
        ("tls: failed to verify certificate", "problem PeerRefused"),
        ("remote error: tls: bad certificate", "problem PeerRefused"),
        ("failed to lookup address information", "problem MemberDown"),
    ] {
        let peer = PeerTimings {
            peer: "m3".to_owned(),
            failure: failure.to_owned(),
            ..PeerTimings::default()
        };
        assert_eq!(
            findings(|all| all[0].timings.as_mut().unwrap().peers.push(peer)),
            expected
        );
    }
}

#[test]
fn memory_that_leases_have_filled_is_not_blamed_on_keys() {
    let verdict = judge(|all| {
        report(&mut all[0], status::INDEX_LIMIT_BYTES, "100");
        report(&mut all[0], status::INDEX_BYTES, "100");
        report(&mut all[0], status::LEASE_BYTES, "90");
    });
    let text = verdict.render();
    assert!(
        text.contains("leases take") && !text.contains("compaction"),
        "{text}"
    );
}
