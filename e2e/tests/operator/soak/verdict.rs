//! Judges the month. Every check runs, and says what it found.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};

use super::journal::day;
use super::{CERTIFICATE_DAYS, DAY_SECS, Phase, Soak};
use crate::scenarios::data;
use crate::scenarios::world::{is, list, text};
use crate::scenarios::writer::GAP_SECONDS_MAX;

const RUN_MAX: Duration = Duration::from_hours(1);

/// What must hold, and what was found.
pub(super) type Check = (&'static str, Result<String>);

pub(super) fn checks(soak: &Soak<'_>, phases: &[Phase]) -> Vec<Check> {
    let (prometheus, tenant) = (&soak.prometheus, &soak.tenant);
    let end = phases.last().map_or(0.0, |last| last.to);
    vec![
        ("no acknowledged put is lost", puts(soak)),
        (
            "no acknowledged object of the tenant is lost",
            tenant.verify(),
        ),
        (
            "puts have no long gap outside NOSPACE",
            put_gaps(soak, phases, end),
        ),
        (
            "the tenant's writes have none",
            tenant_gaps(soak, phases, end),
        ),
        ("the store recovers from every event", recoveries(phases)),
        ("nobody intervened, and nobody needs to", unattended(soak)),
        (
            "the tenant's control plane never restarted",
            tenant.never_restarted(),
        ),
        ("the expected alerts fired, and no other", alerts(phases)),
        (
            "every rule can be evaluated",
            prometheus.rules_are_healthy(),
        ),
        (
            "every dashboard query has data",
            prometheus.dashboards_have_data(end),
        ),
        ("kube-apiserver compacted each day", compactions(soak)),
        ("the status names it as the one that compacts", owner(soak)),
        ("backups and proofs kept up", backups(soak, phases)),
        ("the archive has no gap", archive(soak)),
        ("certificates were renewed in time", certificates(soak, end)),
        ("every reading of the store succeeded", readings(soak)),
        ("the run took at most an hour", duration(soak)),
    ]
}

fn none(problems: &[String], otherwise: String) -> Result<String> {
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(otherwise)
}

fn puts(soak: &Soak<'_>) -> Result<String> {
    soak.writer.verify()?;
    let count = soak.journal.facts().acknowledged;
    Ok(format!(
        "all {count} are on every member, at their revisions"
    ))
}

fn put_gaps(soak: &Soak<'_>, phases: &[Phase], end: f64) -> Result<String> {
    let facts = soak.journal.facts();
    let open = facts.last_acknowledged..end;
    let all: Vec<_> = facts.gaps.iter().cloned().chain([open]).collect();
    judge_gaps(&all, &facts.no_space, phases)
}

fn tenant_gaps(soak: &Soak<'_>, phases: &[Phase], end: f64) -> Result<String> {
    let written = soak.tenant.written();
    let times = written
        .iter()
        .map(|it| it.at.duration_since(soak.journal.start).as_secs_f64());
    let times = times.filter(|time| *time < end);
    let times: Vec<f64> = [0.0].into_iter().chain(times).chain([end]).collect();
    let all: Vec<_> = times.windows(2).map(|pair| pair[0]..pair[1]).collect();
    judge_gaps(&all, &soak.journal.facts().no_space, phases)
}

/// Only the part of a gap in which the store answered with NOSPACE is excused.
fn judge_gaps(gaps: &[Range<f64>], no_space: &[Range<f64>], phases: &[Phase]) -> Result<String> {
    let (mut longest, mut long) = (0.0_f64, Vec::new());
    for gap in gaps {
        let overlap = |it: &Range<f64>| (it.end.min(gap.end) - it.start.max(gap.start)).max(0.0);
        let seconds = gap.end - gap.start - no_space.iter().map(overlap).sum::<f64>();
        longest = longest.max(seconds);
        if seconds > GAP_SECONDS_MAX {
            let phase = phases.iter().find(|phase| gap.start <= phase.to);
            let (name, day) = (phase.map_or("", Phase::name), day(gap.start));
            long.push(format!("{seconds:.2} s on day {day:.1} ({name})"));
        }
    }
    let refused = no_space.iter().fold(0.0, |sum, it| sum + it.end - it.start);
    let found = format!(
        "the longest is {longest:.2} s of {GAP_SECONDS_MAX} s allowed; NOSPACE lasted {refused:.0} s"
    );
    none(&long, found)
}

fn recoveries(phases: &[Phase]) -> Result<String> {
    let failed = phases.iter().filter_map(|phase| {
        let error = phase.outcome.as_ref().err()?;
        Some(format!("{}: {error:#}", phase.name()))
    });
    let events = phases.iter().filter(|phase| phase.event.is_some()).count();
    none(&failed.collect::<Vec<_>>(), format!("{events} events"))
}

fn unattended(soak: &Soak<'_>) -> Result<String> {
    soak.store.settle()?;
    let status = soak.store.status()?;
    ensure!(!is(&status, "Degraded"), "{}", status["message"]);
    let upgrades = soak
        .plan
        .events
        .iter()
        .filter(|event| ["upgrade", "new-image"].contains(&event.name))
        .count();
    let generation = &status["observedGeneration"];
    ensure!(
        *generation == 1 + upgrades,
        "the spec has generation {generation}"
    );
    Ok(format!(
        "edits of the spec: {upgrades}, for new images; the store is ready"
    ))
}

fn alerts(phases: &[Phase]) -> Result<String> {
    let (mut wrong, mut count) = (Vec::new(), 0);
    for phase in phases {
        let place = format!("{} (day {:.1})", phase.name(), day(phase.from));
        let fired: Vec<&str> = match &phase.alerts {
            Ok(fired) => fired.iter().map(String::as_str).collect(),
            Err(error) => {
                wrong.push(format!("{place}: {error:#}"));
                continue;
            }
        };
        let expected = phase.event.map_or(&[][..], |event| event.alerts);
        let missing = expected.iter().filter(|alert| !fired.contains(alert));
        wrong.extend(missing.map(|alert| format!("{alert} did not fire in {place}")));
        let surplus = fired.iter().filter(|alert| !expected.contains(alert));
        wrong.extend(surplus.map(|alert| format!("{alert} fired in {place}")));
        count += fired.len();
    }
    none(&wrong, format!("{count} alerts"))
}

/// kube-apiserver writes the revision to a key before each compaction, and once before its first.
pub(super) fn compactions(soak: &Soak<'_>) -> Result<String> {
    let (store, channel) = (soak.store, soak.store.connect()?);
    let request = pb::RangeRequest {
        key: "compact_rev_key".into(),
        ..Default::default()
    };
    let found = store.call(KvClient::new(channel.clone()).range(request))?;
    let key = found.kvs.first().context("it never compacted")?;
    let (count, revision) = (key.version - 1, str::from_utf8(&key.value)?.parse::<i64>()?);
    ensure!(count >= soak.plan.days as i64, "{count} compactions");
    let older = data::range(store, channel, "absent", revision - 1);
    let is_compacted = older.is_err_and(|error| error.to_string().contains("compacted"));
    ensure!(
        is_compacted,
        "revisions before {revision} can still be read"
    );
    Ok(format!(
        "{count} compactions, the last to revision {revision}"
    ))
}

fn owner(soak: &Soak<'_>) -> Result<String> {
    let status = soak.store.status()?;
    let compaction = &status["compaction"];
    ensure!(
        compaction["owner"] == "ApiServer" && is(&status, "Compacting"),
        "{compaction}"
    );
    Ok("`ApiServer`".to_owned())
}

/// An event may delay them, for as long as the alerts allow.
fn backups(soak: &Soak<'_>, phases: &[Phase]) -> Result<String> {
    let facts = soak.journal.facts();
    ensure!(facts.failed_proofs.is_empty(), "{:?}", facts.failed_proofs);
    let quiet = phases.iter().filter(|phase| phase.event.is_none());
    let quiet = quiet.map(|phase| phase.to - phase.from).sum::<f64>() as u64 / DAY_SECS;
    let counts = [&facts.backups, &facts.backup_proofs, &facts.archive_proofs].map(BTreeSet::len);
    let [backups, proofs, archive] = counts;
    let found = format!(
        "{backups} backups, {proofs} proofs of them and {archive} of the archive; {quiet} days \
         had no event"
    );
    ensure!(
        counts.iter().all(|count| *count as u64 >= quiet.max(1)),
        found
    );
    Ok(found)
}

fn archive(soak: &Soak<'_>) -> Result<String> {
    let status = soak
        .store
        .wait_status("the archive is current", |it| is(it, "Archiving"))?;
    let (archive, facts) = (&status["archive"], soak.journal.facts());
    let first = facts.first_status.as_ref().context("no status was read")?;
    // Retention has deleted the older gaps, but each would have begun a timeline.
    let is_unbroken = archive["timeline"] == first["archive"]["timeline"];
    ensure!(
        is_unbroken && list(&archive["gaps"]).is_empty(),
        "{archive}"
    );
    Ok(format!(
        "one timeline, which restores from {}",
        text(&archive["restorableFrom"])
    ))
}

fn certificates(soak: &Soak<'_>, end: f64) -> Result<String> {
    if end < (CERTIFICATE_DAYS * DAY_SECS * 2 / 3) as f64 {
        return Ok("none was due in so few days".to_owned());
    }
    let (last, facts) = (soak.store.status()?, soak.journal.facts());
    let first = facts.first_status.as_ref().context("no status was read")?;
    let all = list(&last["certificates"]).iter();
    let leaves: Vec<_> = all.filter(|it| it["name"] != "store-ca").collect();
    ensure!(!leaves.is_empty(), "the status lists no certificate");
    let old = leaves
        .iter()
        .filter(|it| list(&first["certificates"]).contains(it));
    let old: Vec<String> = old.map(|it| format!("{it} was not renewed")).collect();
    none(&old, format!("all {}", leaves.len()))
}

fn readings(soak: &Soak<'_>) -> Result<String> {
    let facts = soak.journal.facts();
    let errors = &facts.errors;
    ensure!(
        errors.is_empty(),
        "{} failed, first: {}",
        errors.len(),
        errors[0]
    );
    Ok(format!("{} of its status", facts.load.len()))
}

fn duration(soak: &Soak<'_>) -> Result<String> {
    let took = soak.launched.elapsed();
    let found = format!("{:.1} minutes", took.as_secs_f64() / 60.0);
    ensure!(took <= RUN_MAX, found);
    Ok(found)
}
