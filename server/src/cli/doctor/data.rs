//! Finds the reasons why the endpoints may give different answers, or lose their data.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ballast_api::ballast::v1::Mismatch;
use ballast_api::{ClusterId, MemberId, supervision};
use ballast_text::top::Alarm;
use ballast_text::{loss, mismatch};

use super::survey::{Answer, Survey};
use super::verdict::{Finding, Kind, Verdict};
use crate::request::mismatches::blames;

pub(super) fn judge(survey: &Survey<'_>, verdict: &mut Verdict) {
    for found in mismatches(&survey.answers) {
        let (what, advice) = (mismatch::describe(&found), mismatch::advice(&found));
        let message = format!("data mismatch: {what}; {advice}");
        verdict.add(Finding::problem(Kind::DataMismatch, message));
    }

    for answer in &survey.answers {
        let errors = answer.status.errors.iter();
        for error in errors.filter_map(|error| error.strip_prefix("ballast: ")) {
            // A member that refuses keys repeats its mismatch as an error.
            if answer.mismatches.is_empty() || !error.contains("data mismatch") {
                let message = format!("{}: {error}", answer.url);
                verdict.add(Finding::problem(Kind::MemberError, message));
            }
        }
        for alarm in Alarm::all(&answer.status).filter(|alarm| alarm.name == "CORRUPT") {
            verdict.add(corruption(survey, alarm.member_id));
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
                let message = format!("lost writes: {what}; {advice}");
                verdict.add(Finding::problem(Kind::WritesLost, message));
            }
        }
    }

    if let Some(message) = second_store(&sound) {
        verdict.add(Finding::problem(Kind::TwoStores, message));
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

    let cause = if member_id == 0 {
        "no majority of the members has the same data; save a snapshot of each member, and restore \
         the one that you trust"
            .to_owned()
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
    let mut pairs = mismatch::distinct(reported);
    pairs.sort_by_key(|pair| (pair.undecided, Reverse(mismatch::depth(pair.kind()))));

    let mut findings: Vec<Mismatch> = Vec::new();
    for pair in pairs {
        let (wrong, other) = mismatch::sides(pair);
        let is_named = |id| findings.iter().any(|found| blames(found, MemberId(id)));
        if !(is_named(wrong.member_id) || pair.undecided && is_named(other.member_id)) {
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
             one member was restored alone, replace it, or restore all",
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
