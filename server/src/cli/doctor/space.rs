//! Finds what is full or nearly so: the quota, a prefix, the memory or the disk. Also finds a
//! history that nobody compacts.

use ballast_api::ballast::v1::{PrefixUsage, QuotaUsage};
use ballast_api::supervision::status;
use ballast_text::shell_word;
use ballast_text::top::Alarm;

use super::survey::{Answer, Survey};
use super::verdict::{Finding, Kind, Severity, Verdict};
use crate::cli::output::human_bytes;

/// The operator and the members warn at the same share of a limit.
const NEARLY_FULL_PERCENT: u64 = 80;
/// With more than this in use, a member cannot make room in a full file by itself.
const RECLAIMABLE_PERCENT: u64 = 95;
/// With more live data than this, a compaction would not help for long.
const MOSTLY_LIVE_PERCENT: u64 = 70;
/// A history is not given up to free less than this share of the quota.
const HISTORY_WORTH_PERCENT: u64 = 5;
/// A history is worth a warning from this many old versions, or from this share of the quota.
const OLD_VERSIONS_MIN: u64 = 5000;
const HISTORY_PERCENT_MIN: u64 = 25;
/// A client that compacts regularly does so at least once in this time.
const COMPACTION_PATIENCE_SECS: u64 = 2 * 3600;
/// A defragmentation needs this besides the room for its copy.
const DISK_RESERVE_BYTES: u64 = 32 << 20;
/// With less than this, a disk has no room for one large request.
const DISK_FULL_BYTES: u64 = 2 << 20;
/// A write that would pass a prefix's quota is refused, so its keys stay just below that.
const PREFIX_FULL_PERCENT: u64 = 99;
/// etcdctl gives up after five seconds by default.
const PATIENTLY: &str = "--command-timeout=10m";

pub(super) fn judge(survey: &Survey<'_>, verdict: &mut Verdict) {
    for answer in &survey.answers {
        judge_disk(survey, answer, verdict);
        judge_memory(survey, answer, verdict);
    }

    // The fullest member stops the writes of all.
    let Some(fullest) = survey.sound().max_by_key(|answer| Fill::of(answer).percent) else {
        return;
    };
    let usage = survey.sound().find_map(|answer| answer.usage.as_ref());
    let total = usage.and_then(|usage| usage.total.as_ref());
    judge_quota(survey, fullest, total, verdict);

    for quota in usage.iter().flat_map(|usage| &usage.quotas) {
        judge_prefix(survey, quota, verdict);
    }
    match total {
        Some(total) => judge_compaction(survey, fullest, total, verdict),
        None => verdict.note_unexamined(
            "the history and the prefixes were not examined; only a voter of Ballast shows them, \
             to root or a maintenance certificate"
                .to_owned(),
        ),
    }
}

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}

/// How near a member is to its quota, or to the limit on uncompressed data if that is nearer.
struct Fill {
    percent: u64,
    /// The next write raises the alarm.
    is_full: bool,
    text: String,
}

impl Fill {
    fn of(answer: &Answer) -> Self {
        let (name, sizes) = (&answer.name, &answer.status);
        let (file, in_use) = (
            sizes.db_size.unsigned_abs(),
            sizes.db_size_in_use.unsigned_abs(),
        );
        let quota = u64::try_from(sizes.db_size_quota).unwrap_or(0);
        let data = answer.reported(status::DATA_BYTES).unwrap_or(0);
        let data_limit = answer.reported(status::DATA_LIMIT_BYTES).unwrap_or(0);
        let (of_quota, of_limit) = (percent(in_use, quota), percent(data, data_limit));

        let in_use = human_bytes(in_use);
        let text = if of_limit > of_quota {
            let (data, limit) = (human_bytes(data), human_bytes(data_limit));
            format!("{name} holds {data} before compression, and its quota allows {limit}")
        } else if quota > 0 {
            format!(
                "{name} uses {in_use} of its quota of {}",
                human_bytes(quota)
            )
        } else {
            format!("{name} uses {in_use}")
        };
        Self {
            percent: of_quota.max(of_limit),
            is_full: of_limit >= 100 || (file >= quota && of_quota > RECLAIMABLE_PERCENT),
            text,
        }
    }
}

/// The share of the data that a compaction would free.
fn history_percent(total: &PrefixUsage) -> u64 {
    percent(total.bytes.saturating_sub(total.live_bytes), total.bytes)
}

/// The command that drops all history. None if there is none, because the command would fail.
fn compaction(survey: &Survey<'_>) -> Option<String> {
    let newest = survey.sound().max_by_key(|answer| answer.header.revision)?;
    let revision = newest.header.revision;
    let compacted: i64 = newest.reported(status::COMPACT_REVISION).unwrap_or(0);
    let command = format!("etcdctl compaction {revision} --physical {PATIENTLY}");
    (revision > compacted).then(|| survey.command(&command))
}

fn judge_quota(
    survey: &Survey<'_>,
    fullest: &Answer,
    total: Option<&PrefixUsage>,
    verdict: &mut Verdict,
) {
    let fill = Fill::of(fullest);
    let mut alarms = survey.sound().flat_map(|answer| Alarm::all(&answer.status));
    let has_alarm = alarms.any(|alarm| alarm.name == "NOSPACE");
    let refuses_writes = has_alarm || fill.is_full;
    if !refuses_writes && fill.percent < NEARLY_FULL_PERCENT {
        return;
    }

    let larger = fullest
        .status
        .db_size_quota
        .max(fullest.status.db_size)
        .saturating_mul(2);
    let raise = format!(
        "restart the members one at a time with --quota-backend-bytes={larger} (in a StoreCluster, \
         raise spec.quota)"
    );
    let history = total.map(history_percent);
    let is_live = |history| fill.percent * (100 - history) / 100 >= MOSTLY_LIVE_PERCENT;

    let mut commands = Vec::new();
    let advice = if history.is_some_and(is_live) {
        let top = survey.command("ballast top");
        let then = if refuses_writes {
            ". Then clear the alarm:"
        } else {
            ""
        };
        format!(
            "live data fills it, so {raise}, or delete keys that `{top}` shows and compact{then}"
        )
    } else if history.is_some_and(|history| fill.percent * history / 100 < HISTORY_WORTH_PERCENT) {
        format!("there is room now, so clear the alarm. If it returns, {raise}:")
    } else {
        // A member of Ballast that was not asked defragments itself at its quota. etcd does not.
        let scope = fullest.release().map_or(" --cluster", |_| "");
        commands.extend(compaction(survey));
        commands.push(survey.command(&format!("etcdctl defrag{scope} {PATIENTLY}")));
        format!(
            "these commands keep every key and drop the old versions. To keep those too, or if \
             that frees too little, {raise}:"
        )
    };

    let finding = if refuses_writes {
        // Disarming clears every alarm, and CORRUPT must stay until its member is repaired.
        if verdict.has(Kind::Corrupt) {
            verdict.note("clear the alarms only once both of their causes are gone".to_owned());
        } else {
            commands.push(survey.command("etcdctl alarm disarm"));
        }
        let message = format!(
            "the store refuses writes (NOSPACE): {}; {advice}",
            fill.text
        );
        Finding::problem(Kind::NoSpace, message)
    } else {
        let message = format!(
            "the store is {}% full: {}; {advice}",
            fill.percent, fill.text
        );
        Finding::warning(Kind::NearQuota, message)
    };
    verdict.add(finding.with(commands));
}

fn judge_compaction(
    survey: &Survey<'_>,
    fullest: &Answer,
    total: &PrefixUsage,
    verdict: &mut Verdict,
) {
    let (old_versions, history) = (
        total.revisions.saturating_sub(total.keys),
        history_percent(total),
    );
    let is_large = old_versions >= OLD_VERSIONS_MIN.max(total.keys)
        || Fill::of(fullest).percent * history / 100 >= HISTORY_PERCENT_MIN;
    let Some(compacted) = fullest.reported::<i64>(status::COMPACT_REVISION) else {
        return;
    };

    // Ages count from a member's start at the most, so the highest is the best.
    let age = |key: &str| {
        survey
            .sound()
            .filter_map(|answer| answer.reported::<u64>(key))
            .max()
    };
    let is_recent = |seconds| seconds < COMPACTION_PATIENCE_SECS;
    let is_tended = |answer: &Answer| {
        answer.reported(status::AUTO_COMPACTION) == Some(true)
            || answer
                .reported(status::CLIENT_COMPACT_SECONDS)
                .is_some_and(is_recent)
    };
    let is_compacted = survey.sound().any(is_tended)
        || age(status::COMPACT_KEY_SECONDS).is_some_and(is_recent)
        || (compacted > 0 && age(status::HISTORY_SECONDS).is_none_or(is_recent));
    if !is_large || is_compacted {
        return;
    }

    let since = match compacted {
        0 => "the store has never had a compaction".to_owned(),
        revision => format!("no compaction has gone beyond revision {revision} for hours"),
    };
    let mut message = format!(
        "{since}, and old versions are {history}% of its data; unless a client compacts it, start \
         the members with --auto-compaction-retention=1h (in a StoreCluster, set spec.compaction)"
    );

    // A second compaction to the same revision would fail.
    let is_advised = [Kind::NoSpace, Kind::NearQuota, Kind::MemoryFull]
        .into_iter()
        .any(|kind| verdict.has(kind));
    let command = compaction(survey).filter(|_| !is_advised);
    if command.is_some() {
        message += ". This keeps every key and drops the old versions now:";
    }
    verdict.add(Finding::warning(Kind::NoCompaction, message).with(command));
}

fn judge_prefix(survey: &Survey<'_>, quota: &QuotaUsage, verdict: &mut Verdict) {
    if quota.used_percent < NEARLY_FULL_PERCENT {
        return;
    }

    // A maintenance certificate sees only the rule.
    let prefix = match &quota.prefix[..] {
        [] => quota.rule.clone(),
        prefix => String::from_utf8_lossy(prefix).into_owned(),
    };
    let is_history = percent(quota.live_bytes, quota.quota_bytes) < quota.used_percent;
    let (what, remedy, command) = if is_history {
        (
            "old versions",
            "compact the whole store",
            compaction(survey),
        )
    } else {
        let top = survey.command(&format!(
            "ballast top {} --keys --once",
            shell_word(&prefix)
        ));
        (
            "keys",
            "delete keys, of which this lists the largest",
            Some(top),
        )
    };

    let message = format!(
        "the {what} under {prefix} take {}% of what their quota of {} allows, and writes beyond \
         that are refused; raise --prefix-quota, or {remedy}:",
        quota.used_percent,
        human_bytes(quota.quota_bytes)
    );
    let severity = Severity::problem_if(quota.used_percent >= PREFIX_FULL_PERCENT);
    verdict.add(Finding::new(severity, Kind::PrefixQuota, message).with(command));
}

fn judge_memory(survey: &Survey<'_>, answer: &Answer, verdict: &mut Verdict) {
    let limit = answer.reported(status::INDEX_LIMIT_BYTES).unwrap_or(0);
    let index_bytes = answer.reported(status::INDEX_BYTES).unwrap_or(0);
    let used = percent(index_bytes, limit);
    if used < NEARLY_FULL_PERCENT {
        return;
    }

    let is_full = used >= 100;
    let (name, limit) = (&answer.name, human_bytes(limit));
    let severity = Severity::problem_if(is_full);
    let refuses = if is_full {
        "refuses"
    } else {
        "will soon refuse"
    };

    let lease_bytes: u64 = answer.reported(status::LEASE_BYTES).unwrap_or(0);
    if lease_bytes > index_bytes / 2 {
        let message = format!(
            "{name} {refuses} new keys and leases: leases take {} of the {limit} of memory for \
             both; raise its memory limit (--memory-bytes), or stop the client that grants them. \
             Then let them expire, or run `etcdctl lease revoke ID` for unused ones, which also \
             deletes their keys. This lists them:",
            human_bytes(lease_bytes)
        );
        let list = survey.command("etcdctl lease list");
        return verdict.add(Finding::new(severity, Kind::MemoryFull, message).with([list]));
    }

    let mut message = format!(
        "{name} {refuses} new keys: the keys and their history take {used}% of their {limit} of \
         memory; raise its memory limit (--memory-bytes), or delete keys that `{}` shows and ask \
         doctor again",
        survey.command("ballast top --sort revisions"),
    );

    // A deleted key keeps its memory until a compaction.
    let total = answer.usage.as_ref().and_then(|usage| usage.total.as_ref());
    let has_history = total.is_none_or(|total| total.revisions > total.keys);
    let command = compaction(survey).filter(|_| has_history && !verdict.has(Kind::MemoryFull));
    if command.is_some() {
        message += ". This keeps every key and drops the old versions:";
    }
    verdict.add(Finding::new(severity, Kind::MemoryFull, message).with(command));
}

fn judge_disk(survey: &Survey<'_>, answer: &Answer, verdict: &mut Verdict) {
    const ADVICE: &str =
        "enlarge the disk or free space on it, but delete none of the member's files";
    let name = &answer.name;

    let is_full = |answer: &Answer| answer.reported(status::DISK_FULL) == Some(true);
    if is_full(answer) {
        // A leader with a full disk hands over, and the store goes on if a successor has room.
        let stops_store = survey
            .answers
            .iter()
            .any(|other| other.leads() && is_full(other));
        let effect = if stops_store {
            ", and the store refuses writes"
        } else {
            ""
        };
        let message = format!("the disk of {name} is full{effect}; {ADVICE}");
        return verdict.add(Finding::new(
            Severity::problem_if(stops_store),
            Kind::DiskFull,
            message,
        ));
    }

    let needed = answer.status.db_size_in_use.unsigned_abs() / 4 * 5 + DISK_RESERVE_BYTES;
    let free = answer.reported(status::DISK_FREE).unwrap_or(u64::MAX);
    if free < DISK_FULL_BYTES {
        let message = format!(
            "the disk of {name} is full, so that member stops when its database next grows; \
             {ADVICE}"
        );
        verdict.add(Finding::warning(Kind::DiskFull, message));
    } else if free < needed {
        let message = format!(
            "the disk of {name} has {} free, and a defragmentation needs {}; {ADVICE}",
            human_bytes(free),
            human_bytes(needed)
        );
        verdict.add(Finding::warning(Kind::LowDiskSpace, message));
    }
}
