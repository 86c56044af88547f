//! Describes the sides of members whose data differs, and what keeping each of them loses.
//!
//! The figures change with every write, so they come from the members and not from the status.

use ballast_api::MemberId;
use ballast_operator_core::cluster::wait::save_command;
use ballast_operator_core::crd::{MemberStatus, Standing};
use ballast_operator_core::store::mismatch;

use super::live::Live;
use super::session::{Store, list};

/// The members that may hold the only copy of some writes.
pub(super) fn only_copies(store: &Store) -> impl Iterator<Item = &MemberStatus> {
    (store.status.members.iter()).filter(|member| member.only_copy == Some(true))
}

/// Those of them against which a majority has decided.
pub(super) fn outvoted(store: &Store) -> Vec<&MemberStatus> {
    let is_wrong = |member: &&MemberStatus| member.mismatch.is_some_and(Standing::is_wrong);
    only_copies(store).filter(is_wrong).collect()
}

/// The member that stands for the majority, if there is one.
fn of_majority(store: &Store) -> Option<&MemberStatus> {
    let has_majority = !outvoted(store).is_empty();
    (store.status.members.iter())
        .filter(|member| has_majority && member.only_copy.is_none() && member.volume.is_some())
        .filter(|member| !member.mismatch.is_some_and(Standing::is_wrong))
        .min_by_key(|member| {
            (
                store.status.leader.as_ref() != Some(&member.name),
                !member.ready,
            )
        })
}

/// One member of each side, with the majority's last.
fn all(store: &Store) -> Vec<&MemberStatus> {
    only_copies(store).chain(of_majority(store)).collect()
}

/// The member's side, with its present revision and number of keys.
pub(super) fn describe(store: &Store, live: &Live, member: &MemberStatus) -> String {
    let name = &member.name;
    let reported = (live.reports().flat_map(|report| &report.mismatches))
        .flat_map(|found| found.wrong.iter().chain(&found.other))
        .filter(|side| member.id == Some(MemberId(side.member_id).to_string()))
        .max_by_key(|side| mismatch::latest(side).revision);
    let figures = (reported.map(mismatch::holdings))
        .or_else(|| Some(format!("revision {}", live.report(name)?.revision)))
        .unwrap_or_else(|| "no figures".to_owned());

    match (member.only_copy, member.mismatch) {
        (_, Some(Standing::Outvoted)) => format!("the outvoted member {name} ({figures})"),
        (None, None) if of_majority(store).is_some() => {
            format!("the majority around {name} ({figures})")
        }
        _ => format!("{name} ({figures})"),
    }
}

/// The sides that are given up if those members' data is kept.
pub(super) fn others(store: &Store, live: &Live, kept: &[&MemberStatus]) -> Option<String> {
    let is_kept = |member: &MemberStatus| match member.only_copy {
        Some(_) => kept.contains(&member),
        None => kept.iter().any(|kept| kept.only_copy.is_none()),
    };

    let mut others = all(store);
    others.retain(|member| !is_kept(member));
    (!others.is_empty()).then(|| list(others.iter().map(|member| describe(store, live, member))))
}

/// The lines that tell how to save all sides, and how to keep each. None if there is no choice.
pub(super) fn choices(store: &Store, live: &Live) -> Vec<String> {
    let (name, sides) = (&store.name, all(store));
    if sides.is_empty() {
        return Vec::new();
    }

    let has_storage = store.object.spec.backup.is_some();
    let save = |member: &&MemberStatus| {
        let command = save_command(name, &member.name, has_storage);
        match live.report(&member.name) {
            Some(_) => command,
            None => format!("{command} (if it answers; otherwise copy its volume)"),
        }
    };
    let mut lines = vec![format!(
        "First save each side: {}.",
        list(sides.iter().map(save))
    )];

    for member in sides.into_iter().filter(|member| member.volume.is_some()) {
        let flag = if outvoted(store) == [member] {
            String::new()
        } else {
            format!(" --keep {}", member.name)
        };
        lines.push(format!(
            "To keep {}, run `kubectl ballast recover {name}{flag}`. LOST: the writes held only \
             by {}.",
            describe(store, live, member),
            others(store, live, &[member]).unwrap_or_else(|| "other members".to_owned())
        ));
    }

    lines.extend(archived_writes(store));
    lines.push(
        "Each choice closes the store for about half a minute, and goes on above all revisions \
         that clients have seen."
            .to_owned(),
    );
    lines
}

/// Says how to get lost writes that the archive holds, and maybe no member.
pub(super) fn archived_writes(store: &Store) -> Option<String> {
    let loss = store.status.lost_writes.as_ref()?;
    Some(format!(
        "The store had reached revision {} before it went back. To keep the archive's copy of that \
         history instead, and lose all writes since, run `kubectl ballast restore {} --in-place \
         --at latest --timeline {}`.",
        loss.seen_revision,
        store.name,
        loss.timeline.as_ref()?
    ))
}
