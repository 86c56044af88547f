//! Finds the reasons why the endpoints may give different answers, or lose their data.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ballast_api::ballast::v1::Mismatch;
use ballast_api::verdict::distinct;
use ballast_api::{ClusterId, MemberId, supervision};
use ballast_text::top::Alarm;
use ballast_text::{loss, mismatch};

use super::survey::{Answer, Survey};
use super::verdict::{Finding, Kind, Verdict};

const JOIN_STORES: &str = "To make one store, save a snapshot of each, stop all, move their data \
    and WAL directories aside, and start them with the same --initial-cluster. That store is \
    empty, unless you first restore one of the snapshots on every machine";

pub(super) fn judge(survey: &Survey<'_>, verdict: &mut Verdict) {
    for found in mismatches(&survey.answers) {
        let (what, advice) = (mismatch::describe(&found), mismatch::advice(&found));
        let message = format!("data mismatch: {what}; {advice}");
        verdict.add(Finding::problem(Kind::DataMismatch, message));
    }

    for answer in &survey.answers {
        let errors = answer.status.errors.iter();
        for error in errors.filter_map(|error| error.strip_prefix("ballast: ")) {
            // A member that refuses keys repeats its mismatch or its loss as an error.
            let is_mismatch = !answer.mismatches.is_empty() && error.contains("data mismatch");
            if !is_mismatch && !error.contains("has lost writes") {
                let message = format!("{}: {error}", answer.url);
                verdict.add(Finding::problem(Kind::MemberError, message));
            }
        }
    }

    let sound: Vec<_> = survey.sound().collect();
    let mut named = BTreeSet::new();
    for answer in &sound {
        for lost in supervision::losses(&answer.metadata) {
            let (what, advice) = (
                loss::describe(&lost),
                loss::advice(&lost, answer.header.revision),
            );
            if named.insert(what.clone()) {
                let effect = if loss::stops(&lost, answer.header.revision) {
                    ", so it serves no keys until you choose"
                } else {
                    ""
                };
                let message = format!("lost writes: {what}{effect}; {advice}");
                verdict.add(Finding::problem(Kind::WritesLost, message));
            }
        }
    }

    if let Some(message) = second_store(&sound) {
        // An alarm would be cleared in whichever store the command reaches.
        return verdict.add(Finding::problem(Kind::TwoStores, message));
    }

    let alarms = survey
        .answers
        .iter()
        .flat_map(|answer| Alarm::all(&answer.status));
    for alarm in alarms.filter(|alarm| alarm.name == "CORRUPT") {
        verdict.add(corruption(survey, alarm.member_id));
    }
}

fn corruption(survey: &Survey<'_>, member_id: u64) -> Finding {
    let name = survey.name_of(member_id);
    let is_ballast = survey
        .answers
        .iter()
        .any(|answer| answer.release().is_some());
    let voters = survey.members().iter().filter(|member| !member.is_learner);
    let lacks_witnesses = matches!(voters.count(), 1 | 2);
    let members = survey.members();
    let has_left = !members.is_empty() && members.iter().all(|member| member.id != member_id);

    let cause = if member_id == 0 {
        "no majority of the members has the same data; save a snapshot of each member, and restore \
         the one that you trust"
            .to_owned()
    } else if has_left {
        format!(
            "the alarm names {name}, which is no member now; make sure that `etcdctl endpoint \
             hashkv --cluster` shows one hash for all members"
        )
    } else if is_ballast && lacks_witnesses {
        format!(
            "the data of {name} may be damaged, and a rebuild needs three members; stop {name}, \
             and run `ballast check --data-dir DIR` with its data directory and any --wal-dir. If \
             that finds damage, keep a copy of the directory and restore a backup, and otherwise \
             start the member"
        )
    } else if is_ballast {
        format!(
            "the data of {name} is damaged; stop {name}, run `ballast rebuild --data-dir DIR` with \
             its data directory, any --wal-dir and its peer TLS flags, and start it"
        )
    } else if lacks_witnesses {
        format!(
            "the data of {name} may be damaged, and may be the only copy; keep a copy of its \
             directory, and restore a backup into a new one"
        )
    } else {
        format!("the data of {name} is damaged; replace that member")
    };

    let message =
        format!("the store refuses writes (CORRUPT): {cause}. Only then clear the alarm:");
    Finding::problem(Kind::Corrupt, message).with([survey.command("etcdctl alarm disarm")])
}

/// One mismatch for each member on the wrong side, and one for each undecided pair of the others.
fn mismatches(answers: &[Answer]) -> Vec<Mismatch> {
    let reported = answers.iter().flat_map(|answer| &answer.mismatches);
    let mut pairs = distinct(reported);
    pairs.sort_by_key(|pair| (pair.undecided, Reverse(pair.depth())));

    let mut findings: Vec<Mismatch> = Vec::new();
    for pair in pairs {
        let (wrong, other) = pair.members();
        let is_named = |id| findings.iter().any(|found| found.blames(id));
        if !(is_named(wrong) || pair.undecided && is_named(other)) {
            findings.push(pair.clone());
        }
    }
    findings
}

/// Says why these endpoints are not members of one store, if they are not.
fn second_store(answers: &[&Answer]) -> Option<String> {
    let cluster = |answer: &Answer| ClusterId(answer.header.cluster_id);
    if answers
        .windows(2)
        .any(|pair| cluster(pair[0]) != cluster(pair[1]))
    {
        let places = answers
            .iter()
            .map(|answer| format!("{} in {}", answer.url, cluster(answer)));
        return Some(format!(
            "the endpoints are in different clusters, so their clients see different data: {}; if \
             only some members were restored, save a snapshot of each store, keep the store whose \
             data clients need, and add the other members to it with empty directories. Restore \
             all only if you want to give up that data",
            places.collect::<Vec<_>>().join(", ")
        ));
    }

    let has_twin = |one: &Answer| answers.iter().filter(|other| other.has_ids_of(one)).count() > 1;
    let twins: Vec<_> = answers.iter().filter(|answer| has_twin(answer)).collect();
    if !twins.is_empty() {
        let places = twins
            .iter()
            .map(|answer| format!("{} at revision {}", answer.url, answer.header.revision));
        let advice = if answers.iter().all(|answer| answer.members.len() == 1) {
            JOIN_STORES
        } else {
            "Save a snapshot of each, and stop those that clients should not use"
        };
        return Some(format!(
            "separate servers have the same member ID, so clients may see different stores: {}. \
             Each was first started with the same flags, such as the defaults, or from a copy of \
             one directory. {advice}",
            places.collect::<Vec<_>>().join(", ")
        ));
    }

    // A first member that was removed and emptied founds a cluster with its old ID.
    let mut led = answers.iter().filter(|answer| answer.status.leader != 0);
    let one = led.next()?;
    let other = led.find(|answer| answer.status.leader != one.status.leader)?;
    Some(format!(
        "{} follows leader {}, and {} follows leader {}; if that lasts, they are two stores with \
         one cluster ID: compare `etcdctl member list` on each",
        one.url,
        MemberId(one.status.leader),
        other.url,
        MemberId(other.status.leader)
    ))
}
