//! Puts what the archive's commands find into words. Text from a bucket is printed with its control
//! characters escaped.

use anyhow::{Result, bail};
use ballast_archive::report::{Listing, Outcome, Proof, Restored, Source, Standing, Summary};
use ballast_text::{counted, escape_lines};
use serde::Serialize;

use crate::cli::output::{EXIT_FAILURE, Reported, human_bytes, print};

pub(in crate::cli) fn json(value: &impl Serialize) -> String {
    let json = serde_json::to_string_pretty(value).expect("a report is plain data");
    escape_lines(&json) + "\n"
}

pub(super) fn listing(listing: &Listing, uri: &str) -> String {
    let mut parts: Vec<String> = listing.archives.iter().map(summary).collect();
    let backups = listing.backups.iter().map(|backup| {
        let time = backup.time.strftime("%Y-%m-%dT%H:%M:%SZ");
        format!(
            "  {time}  {:>7}  {}\n",
            human_bytes(backup.bytes),
            backup.uri
        )
    });
    if !listing.backups.is_empty() {
        parts.push(format!("snapshot files\n{}", backups.collect::<String>()));
    }
    if parts.is_empty() {
        parts.push(format!("{uri} holds no archive and no snapshot file\n"));
    }
    parts.extend(
        listing
            .unreadable
            .iter()
            .map(|why| format!("warning: {why}\n")),
    );
    escape_lines(&parts.join("\n"))
}

fn summary(summary: &Summary) -> String {
    let mut text = format!("{}\n", summary.uri);
    let mut row = |label: &str, value: &str| text += &format!("  {label:<12}{value}\n");
    let activity = if summary.advancing_for_seconds > 0 {
        "advancing"
    } else {
        "at rest"
    };
    row(
        "store",
        &format!(
            "{}, {}, {activity}",
            summary.store,
            human_bytes(summary.bytes)
        ),
    );
    for timeline in &summary.timelines {
        let latest = match timeline.standing {
            _ if summary.latest.as_ref() == Some(&timeline.name) => " (latest)",
            Standing::Open => "",
            Standing::Replaced => " (replaced)",
            Standing::Released => " (released)",
        };
        let (name, cluster) = (&timeline.name, &timeline.cluster_id);
        row(
            "timeline",
            &format!("{name}{latest} of cluster {cluster}: {}", timeline.reason),
        );
        for interval in &timeline.intervals {
            let (from, to) = (interval.from_revision, interval.to_revision);
            let text = if (interval.from, from) == (interval.to, to) {
                format!("{}, revision {from}", interval.from)
            } else {
                format!(
                    "{} to {}, revisions {from} to {to}",
                    interval.from, interval.to
                )
            };
            row("restorable", &text);
        }
    }
    for gap in &summary.gaps {
        row("gap", &format!("{} to {}", gap.from, gap.to));
    }
    row(
        "last test",
        &summary
            .last_proof
            .as_ref()
            .map_or("none".to_owned(), verdict),
    );
    if summary.keys.is_empty() {
        row("key", "none: not encrypted");
    }
    summary.keys.iter().for_each(|key| row("key", key));
    summary
        .problems
        .iter()
        .for_each(|problem| row("problem", problem));
    text
}

fn verdict(proof: &Proof) -> String {
    let time = proof.time.strftime("%Y-%m-%dT%H:%M:%SZ");
    let why = proof.message.as_deref().unwrap_or_default();
    match (proof.outcome, &proof.witness) {
        (Outcome::Passed, witness) => format!(
            "passed at {time}: revision {} restores in {:.1} s, {}",
            proof.revision,
            proof.restore_seconds,
            witness
                .as_ref()
                .map_or("without a member's hash to compare".to_owned(), |member| {
                    format!("with the hash of member {member}")
                })
        ),
        (Outcome::Failed, _) => format!("FAILED at {time}: {why}"),
        (Outcome::CouldNotRun, _) => format!("could not run at {time}: {why}"),
    }
}

/// Prints a proof, and fails unless it passed.
pub(in crate::cli) fn proof(proof: &Proof, as_json: bool) -> Result<String> {
    let text = escape_lines(&format!("the restore test {}", verdict(proof)));
    match (proof.outcome, as_json) {
        (Outcome::Passed, true) => Ok(json(proof)),
        (Outcome::Passed, false) => Ok(format!("{text}\n")),
        (_, false) => bail!(text),
        (_, true) => {
            print(&json(proof));
            bail!(Reported(EXIT_FAILURE))
        }
    }
}

/// `done` is the verb.
pub(in crate::cli) fn restored(done: &str, restored: &Restored) -> String {
    let Restored {
        revision,
        time,
        keys,
        leases,
        users,
        ..
    } = restored;
    let from = match restored.source {
        Source::Archive => format!("timeline {}", restored.timeline),
        Source::Directory => "the member's directory".to_owned(),
        Source::Snapshot => "the snapshot".to_owned(),
    };
    // A snapshot does not hold its time.
    let time = (restored.source != Source::Snapshot).then(|| format!(" of {time}"));
    let time = time.unwrap_or_default();
    let mut text = format!(
        "{done} revision {revision}{time}, from {from}: {}, {}, {}\n",
        counted(keys, "key"),
        counted(leases, "lease"),
        counted(users, "user")
    );
    text += "note: users, roles and passwords are those of that time, so a user who was deleted since \
             is back, and so is a password that was changed";
    text += if restored.auth_enabled {
        "; authentication is enabled\n"
    } else {
        "; authentication is disabled\n"
    };
    for warning in &restored.warnings {
        text += &format!("warning: {warning}\n");
    }
    escape_lines(&text)
}
