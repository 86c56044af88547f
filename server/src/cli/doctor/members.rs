//! Finds a lost quorum, and members that are down, cut off, behind or set up differently.

use std::collections::{BTreeMap, BTreeSet};

use ballast_api::MemberId;
use ballast_api::ballast::v1::PeerTimings;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::Member;
use ballast_text::escape_controls;
use ballast_text::release::{FLOOR, is_below_floor};

use super::survey::{ANSWER_TIMEOUT, Answer, Failure, Survey};
use super::verdict::{Finding, Kind, Severity, Verdict};
use crate::cli::output::human_bytes;
use crate::client::ClientError;
use crate::consensus::peer::explain::Link;
use crate::consensus::peer::identity::{CLUSTER_ID_MISMATCH, MEMBER_ID_MISMATCH};
use crate::request::reminders::{OTHER_PEER_URL, PREVIOUS_PEER_URL, SKIPS_SYNCS};

/// How the reminder of an expired certificate begins.
const EXPIRED: &str = "has a certificate that expired";
/// How a member's reminders begin. The first match counts, and any other is a wrong setting.
const REMINDERS: [(&str, Severity, Kind); 5] = [
    (EXPIRED, Severity::Problem, Kind::CertificateExpired),
    (
        "has a certificate",
        Severity::Problem,
        Kind::CertificateExpires,
    ),
    (OTHER_PEER_URL, Severity::Warning, Kind::PeerUrl),
    (PREVIOUS_PEER_URL, Severity::Warning, Kind::PeerUrl),
    (SKIPS_SYNCS, Severity::Warning, Kind::Settings),
];
const REGAIN_QUORUM: &str = "start the missing members, or repair the network between them, which \
    loses nothing. Only if a majority is lost for good, stop all members, and run `ballast restore \
    --from DIR --data-dir NEW --name NAME --initial-cluster NAME=URL \
    --initial-advertise-peer-urls URL` with the newest surviving data directory (and any --wal-dir \
    as --source-wal-dir)";

pub(super) fn judge(survey: &Survey<'_>, verdict: &mut Verdict) {
    // The leaders and the indexes of different histories cannot be compared.
    if !is_split(verdict) {
        judge_quorum(survey, verdict);
        judge_progress(survey, verdict);
    }

    let down = judge_links(survey, verdict);
    judge_inbound_links(survey, verdict);
    judge_failures(survey, &down, verdict);
    judge_floor(survey, verdict);
    judge_settings(survey, verdict);
    note_unasked(survey, &down, verdict);
}

fn is_split(verdict: &Verdict) -> bool {
    verdict.has(Kind::DataMismatch) || verdict.has(Kind::TwoStores)
}

/// Explains the endpoints that gave no status, except those of members that are known to be down.
fn judge_failures(survey: &Survey<'_>, down: &[&Member], verdict: &mut Verdict) {
    let is_known = |url| down.iter().any(|member| member.client_ur_ls.contains(url));
    for failure in &survey.failures {
        if !is_known(&failure.url) {
            verdict.add(unreachable(survey, failure));
        }
    }
    if !survey.answers.is_empty() {
        return;
    }

    // With TLS 1.3, a client whose certificate is refused may see only a closed connection.
    for reminder in &survey.own_reminders {
        if reminder.starts_with(EXPIRED) {
            let message = format!("this client {reminder}");
            verdict.add(Finding::problem(Kind::CertificateExpired, message));
        }
    }

    // As in etcd, a member that has started serves no client until it has reached a majority.
    let silent = survey.failures.iter().find(|failure| failure.is_mute);
    if let Some(Failure { url, .. }) = silent.filter(|_| !verdict.has(Kind::NoQuorum)) {
        let message = format!(
            "no endpoint serves, and {url} accepts connections without answering, as a member \
             does from its start until it has a quorum. Its log names what it waits for, and any \
             refused peer certificate. If it waits for members, {REGAIN_QUORUM}"
        );
        verdict.add(Finding::problem(Kind::NoQuorum, message));
    }
}

fn tells_of_expiry(failure: &str) -> bool {
    let lowercase = failure.to_lowercase();
    lowercase.contains("certificate") && lowercase.contains("expired")
}

fn judge_quorum(survey: &Survey<'_>, verdict: &mut Verdict) {
    let (led, leaderless): (Vec<_>, Vec<_>) = survey
        .answers
        .iter()
        .partition(|answer| has_leader(survey, answer));

    if !led.is_empty() {
        for Answer { name, .. } in leaderless {
            let message = format!(
                "{name} has no leader, so it refuses writes; check that its peer port and those \
                 of the others are open, and read its log"
            );
            verdict.add(Finding::problem(Kind::NoLeader, message));
        }
    } else if let Some(answer) = leaderless.first() {
        let silent: Vec<_> = answer.silent_peers().map(|peer| &peer.peer[..]).collect();
        let why = match silent.join(" and ") {
            names if names.is_empty() => "has no leader".to_owned(),
            names => format!("cannot reach {names}"),
        };
        let is_refused = answer
            .silent_peers()
            .any(|peer| refusal(Link::OUTBOUND, &peer.failure).is_some());
        let is_one_way = |peer: &PeerTimings| peer.still_calls || peer.inbound_failure.is_some();
        let advice = if is_refused {
            "correct what makes the members refuse each other"
        } else if answer.peers().iter().any(is_one_way) {
            "repair the links that work in one direction only, which loses nothing"
        } else {
            REGAIN_QUORUM
        };
        let message = format!(
            "the store refuses writes at these endpoints, because it has no quorum: {} {why}; \
             {advice}",
            answer.name
        );
        verdict.add(Finding::problem(Kind::NoQuorum, message));
    }
}

/// A member still names its leader for an election timeout after the quorum has gone.
fn has_leader(survey: &Survey<'_>, answer: &Answer) -> bool {
    let is_silent = |name: &str| answer.silent_peers().any(|peer| peer.peer == name);
    if !answer.leads() {
        let mut asked = survey.answers.iter();
        let leader = asked.find(|other| other.leads() && other.id().0 == answer.status.leader);
        return answer.status.leader != 0
            && !is_silent(&survey.name_of(answer.status.leader))
            && leader.is_none_or(|leader| has_leader(survey, leader));
    }

    // A member that was added and has never run does not count towards the quorum yet.
    let members = answer.members.iter();
    let voters = members.filter(|member| !member.is_learner && !member.name.is_empty());
    let (silent, heard): (Vec<_>, Vec<_>) = voters.partition(|member| is_silent(&member.name));
    silent.is_empty() || heard.len() > silent.len()
}

/// Finds the members that still lack what was committed when the survey began.
fn judge_progress(survey: &Survey<'_>, verdict: &mut Verdict) {
    let mut applied = BTreeMap::new();
    for answer in &survey.answers {
        let probed = answer
            .peers()
            .iter()
            .filter_map(|peer| Some((&peer.peer, peer.applied_index?)));
        for (name, index) in probed.chain([(&answer.name, answer.status.raft_applied_index)]) {
            let highest = applied.entry(name).or_insert(index);
            *highest = index.max(*highest);
        }
    }

    let committed = survey.committed_index;
    for (name, index) in applied.into_iter().filter(|(_, index)| *index < committed) {
        let message = format!(
            "{name} is behind: it has applied the log up to entry {index} of {committed}; if it \
             does not catch up, check its disk and its link to the leader, and read its log"
        );
        verdict.add(Finding::warning(Kind::MemberBehind, message));
    }
}

/// Tells a broken link from a member that nobody hears, and returns those members.
fn judge_links<'a>(survey: &'a Survey<'_>, verdict: &mut Verdict) -> Vec<&'a Member> {
    let mut running = BTreeSet::new();
    for answer in &survey.answers {
        let heard = answer
            .peers()
            .iter()
            .filter(|peer| peer.round_trip_us.is_some() || peer.still_calls);
        running.extend(heard.map(|peer| &peer.peer).chain([&answer.name]));
    }

    let has_quorum = (survey.answers.iter()).any(|answer| has_leader(survey, answer));
    let (mut named, mut down) = (BTreeSet::new(), Vec::new());
    for answer in &survey.answers {
        for peer in answer.silent_peers() {
            let name = &peer.peer;
            let link = Link {
                from: &answer.name,
                to: name,
            };
            let mut silence = format!("{} gets no answer from {name}", answer.name);
            if !peer.failure.is_empty() {
                silence += &format!(": {}", peer.failure);
            }

            // A split explains the refusals among the members asked, but not a further store.
            let is_further_store =
                peer.failure.contains(CLUSTER_ID_MISMATCH) && !running.contains(name);
            let remedy =
                refusal(link, &peer.failure).filter(|_| !is_split(verdict) || is_further_store);

            if tells_of_expiry(&peer.failure) {
                let message = format!(
                    "{silence}; renew that peer certificate, or correct the clock. A member reads \
                     its new files without a restart"
                );
                verdict.add(Finding::problem(Kind::CertificateExpired, message));
            } else if let Some(remedy) = remedy {
                let message = format!("{silence}; {remedy}");
                verdict.add(Finding::problem(Kind::PeerRefused, message));
            } else if peer.still_calls {
                verdict.add(one_way(survey, link, &peer.failure));
            } else if running.contains(name) {
                // Members of different stores refuse each other, and their network is sound.
                if is_split(verdict) {
                    continue;
                }
                let message = format!(
                    "{silence}; {name} is running, so check the firewall, the peer certificates, \
                     and its peer URL in this list:"
                );
                let list = survey.command("etcdctl member list");
                verdict.add(Finding::problem(Kind::LinkBroken, message).with([list]));
            } else if named.insert(name) {
                let mut members = survey.members().iter();
                let member = members.find(|member| survey.name_of(member.id) == *name);
                down.extend(member);

                // A removal needs a quorum, and must go to the right store.
                let removable = member.filter(|_| has_quorum && !verdict.has(Kind::TwoStores));
                verdict.add(member_down(survey, name, &silence, removable));
            }
        }
    }
    down
}

/// Reports the links that fail for a member that was not asked. Such a member is often not ready,
/// so that only its peers can speak for it.
fn judge_inbound_links(survey: &Survey<'_>, verdict: &mut Verdict) {
    let is_asked = |name: &str| survey.answers.iter().any(|answer| answer.name == name);
    for answer in &survey.answers {
        for peer in answer.peers().iter().filter(|peer| !is_asked(&peer.peer)) {
            if let Some(failure) = &peer.inbound_failure {
                let link = Link {
                    from: &peer.peer,
                    to: &answer.name,
                };
                verdict.add(one_way(survey, link, failure));
            }
        }
    }
}

/// The finding for a direction that fails while the opposite one works.
fn one_way(survey: &Survey<'_>, link: Link<'_>, failure: &str) -> Finding {
    let Link { from, to } = link;
    let mut members = survey.members().iter();
    let member = members.find(|member| survey.name_of(member.id) == to);
    let urls = member.map(|member| member.peer_ur_ls.join(","));

    // Most failures begin with the URL.
    let place = urls.filter(|urls| !failure.contains(urls));
    let place = place.map_or_default(|urls| format!(" at {urls}"));
    let remedy = link.remedy_for_one_way(failure);
    let message = format!("{from} runs, but cannot connect to {to}{place}: {failure}; {remedy}");
    Finding::problem(Kind::LinkBroken, message)
}

/// The remedy for a peer whose failure shows that starting it would not help.
fn refusal(link: Link<'_>, failure: &str) -> Option<String> {
    let remedy = if failure.contains(CLUSTER_ID_MISMATCH) {
        "a member of another cluster runs at that peer URL, so check the URL first. That peer may \
         have the data that clients use: ask doctor about its endpoint too, before you change \
         anything. Only if it holds nothing that you need, and was founded with another \
         --initial-cluster-token or --initial-cluster, stop it, move its data and WAL directories \
         aside, and start it with the flags of the others"
    } else if failure.contains(MEMBER_ID_MISMATCH) {
        "another member runs at that peer URL; correct the URL with `etcdctl member update`"
    } else {
        return link.remedy_for_tls(failure);
    };
    Some(remedy.to_owned())
}

fn member_down(
    survey: &Survey<'_>,
    name: &str,
    silence: &str,
    removable: Option<&Member>,
) -> Finding {
    let state = match removable {
        Some(member) if member.name.is_empty() => "was added, but has never run",
        _ => "is down or cut off",
    };
    let mut message = format!(
        "{name} {state}: {silence}; if it runs, its log says what it lacks; otherwise start it"
    );

    // The removal is not among the commands, which somebody might run without reading this.
    if let Some(member) = removable {
        let remove = survey.command(&format!("etcdctl member remove {}", MemberId(member.id)));
        message += &format!(". Only if it is lost for good, run `{remove}`, and add a new member");
    }
    Finding::problem(Kind::MemberDown, message)
}

fn unreachable(survey: &Survey<'_>, failure: &Failure) -> Finding {
    const NOT_READY: &str =
        "a member that is not ready says why in its log, and at /readyz on its metrics port";
    let url = &failure.url;
    let Some(error) = &failure.error else {
        let message = format!("{url}: no answer within {ANSWER_TIMEOUT:?}; {NOT_READY}");
        return Finding::problem(Kind::Unreachable, message);
    };

    let text = error.to_string();
    let lacks_leader = failure.is(Error::NoLeader) || text.contains(Error::Timeout.text());
    if lacks_leader && survey.answers.is_empty() {
        let message = format!(
            "the store refuses writes and logins at {url}, because it has no quorum; {REGAIN_QUORUM}"
        );
        return Finding::problem(Kind::NoQuorum, message);
    }

    let (kind, advice) = if lacks_leader {
        (Kind::NoLeader, "check that member's links to the others")
    } else if let Some(advice) = advice_on_admission(failure, &text) {
        (Kind::Unreachable, advice)
    } else if failure.is_mute {
        (Kind::Unreachable, NOT_READY)
    } else if tells_of_expiry(&text) {
        (
            Kind::CertificateExpired,
            "renew that certificate, or correct the clock",
        )
    } else if text.to_lowercase().contains("certificate") {
        (Kind::Unreachable, "check --cacert, --cert and --key")
    } else if matches!(error, ClientError::Unreachable(_)) {
        let message = format!("{text}; check the URL, and that the member runs: {NOT_READY}");
        return Finding::problem(Kind::Unreachable, message);
    } else {
        (
            Kind::Unreachable,
            "check the port, and whether it needs https and a client certificate",
        )
    };
    Finding::problem(kind, format!("{text}; {advice}"))
}

/// The remedy if the member itself has turned this client away, so that the URL and TLS are right.
fn advice_on_admission(failure: &Failure, text: &str) -> Option<&'static str> {
    let of_login = [Error::UserEmpty, Error::AuthFailed, Error::PermissionDenied];
    Some(if text.contains("too many client connections") {
        "the member runs, but has no connection to spare. Stop the client that holds too many, \
         which `ss -tn` shows on its machine, or raise --max-client-connections and its limits of \
         open files and memory"
    } else if text.contains("--await-role") {
        "the operator adds the awaited role when the accounts match the StoreCluster. Without the \
         operator, add that role with root's certificate, or restart the member without \
         --await-role"
    } else if of_login.into_iter().any(|refusal| failure.is(refusal)) {
        "give root's --user and password, or a client certificate"
    } else if failure.is(Error::InvalidAuthToken) {
        "give a new token or --user, and check that all members have the same --auth-token"
    } else if failure.is(Error::NotSupportedForLearner) {
        "add a voter to --endpoints"
    } else if text.contains("etcdserver: ") || text.contains("ballast: ") {
        "the member runs, so read its log if it goes on refusing"
    } else {
        return None;
    })
}

fn judge_floor(survey: &Survey<'_>, verdict: &mut Verdict) {
    for answer in &survey.answers {
        if let Some(release) = answer.release().filter(|release| is_below_floor(release)) {
            let message = format!(
                "{} runs Ballast {}, and this release runs only beside {FLOOR} or later: stop all \
                 members for the upgrade, as \
                 docs/operate/upgrading.md#upgrade-from-an-older-release describes",
                answer.name,
                escape_controls(release)
            );
            verdict.add(Finding::warning(Kind::Settings, message));
        }
    }
}

fn judge_settings(survey: &Survey<'_>, verdict: &mut Verdict) {
    for Answer {
        name, url, timings, ..
    } in &survey.answers
    {
        let Some(timings) = timings else {
            let message = format!(
                "{url} reports no timings: it is etcd, or a release of Ballast that is too old"
            );
            verdict.add(Finding::problem(Kind::NoTimings, message));
            continue;
        };

        for reminder in &timings.reminders {
            let known = REMINDERS
                .into_iter()
                .find(|(start, ..)| reminder.starts_with(start));
            let (_, severity, kind) = known.unwrap_or(("", Severity::Problem, Kind::Settings));
            verdict.add(Finding::new(severity, kind, format!("{name} {reminder}")));
        }
    }

    if let Some(values) = differing(survey, Answer::release) {
        let message = format!("the members' releases differ ({values}); finish the upgrade");
        verdict.add(Finding::warning(Kind::Settings, message));
    }

    // An older etcd reports 0, and a negative quota is none.
    let quota = |answer: &Answer| match answer.status.db_size_quota {
        0 => None,
        bytes => Some(u64::try_from(bytes).map_or_else(|_| "none".to_owned(), human_bytes)),
    };
    if let Some(values) = differing(survey, quota) {
        let message = format!(
            "the members' --quota-backend-bytes differs ({values}), and the lowest can stop the \
             whole store; give all the same"
        );
        verdict.add(Finding::warning(Kind::Settings, message));
    }
}

/// Lists each member's value, unless all have the same.
fn differing(survey: &Survey<'_>, value_of: impl Fn(&Answer) -> Option<String>) -> Option<String> {
    let values: BTreeSet<_> = survey.answers.iter().filter_map(&value_of).collect();
    let describe = |answer: &Answer| Some(format!("{} has {}", answer.name, value_of(answer)?));
    let all: Vec<_> = survey.answers.iter().filter_map(describe).collect();
    (values.len() > 1).then(|| all.join(", "))
}

fn note_unasked(survey: &Survey<'_>, down: &[&Member], verdict: &mut Verdict) {
    for member in survey
        .members()
        .iter()
        .filter(|member| !down.contains(member))
    {
        let urls = &member.client_ur_ls;
        let is_asked = survey
            .answers
            .iter()
            .any(|answer| answer.id().0 == member.id)
            || survey
                .failures
                .iter()
                .any(|failure| urls.contains(&failure.url));
        if let Some(url) = urls.first().filter(|_| !is_asked) {
            let name = &member.name;
            verdict.note_unexamined(format!(
                "add {name} to --endpoints ({url}) to see its disk and certificates"
            ));
        }
    }

    let mut answers = survey.answers.iter();
    if !survey.answers.is_empty() && answers.all(|answer| answer.status.is_learner) {
        verdict.note("a learner takes no commands; add a voter to --endpoints".to_owned());
    }
}
