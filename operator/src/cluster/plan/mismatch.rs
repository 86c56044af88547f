//! Explains how the members' data differs, and what the user can do. It plans no action.
//!
//! ```text
//! a member is outvoted   a person chooses a side -> (in_place/side.rs: recover from that side)
//! a side lacks writes    (repair.rs: remove only on request) -> (grow.rs: fill from the higher)
//! only content differs   (repair.rs: replace the member that a majority contradicts)
//! ```
//!
//! A majority decides who serves, but not which data is worth keeping. Each procedure that could
//! lose the only copy of some writes asks `View::writes_differ` itself.

use std::collections::BTreeSet;

use ballast_api::ballast::v1::Mismatch;

use super::{ReasonExt, Step};
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, save_command};
use crate::crd::Standing;
use crate::store::mismatch::describe;

const HELD: &str = "until then the operator repairs, removes and updates no member by itself";

/// The wait that describes the mismatches between members, with their remedy.
pub(super) fn report(view: &View) -> Option<Step> {
    let mismatches = view.mismatches();
    if mismatches.is_empty() && !view.writes_differ() {
        return None;
    }

    let outvoted = view.outvoted_only_copies();
    let advice = if !outvoted.is_empty() {
        outvoted_advice(view, &outvoted)
    } else if view.has_lower_side() {
        revision_advice(view)
    } else if view.writes_differ() {
        undecided_advice(view)
    } else {
        content_advice(view)
    };

    let findings = if mismatches.is_empty() {
        "the members' histories differ".to_owned()
    } else {
        findings(&mismatches)
    };
    Some(Reason::DataMismatch.wait(format!("{findings}; {advice}")))
}

/// The advice where a majority goes on without these members. Scripts and people in a hurry run
/// whatever a condition names, so it has only the commands that keep the outvoted data.
fn outvoted_advice(view: &View, outvoted: &[&Slot]) -> String {
    let store = &view.desired.name;
    let names: Vec<String> = outvoted.iter().map(|slot| view.name(slot)).collect();
    let names = names.join(" and ");

    let answering = outvoted
        .iter()
        .copied()
        .filter(|slot| slot.report().is_some());
    let of_majority = (view.voters()).find(|slot| slot.healthy && view.is_trusted(slot));
    let has_storage = view.desired.backup.is_some();
    let saves: Vec<String> = (answering.chain(of_majority))
        .map(|slot| save_command(store, &view.name(slot), has_storage))
        .collect();
    let save = if saves.is_empty() {
        String::new()
    } else {
        format!("save the data with {}; ", saves.join(" and "))
    };

    let remedy = if outvoted
        .iter()
        .any(|slot| slot.volume_with_data().is_some())
    {
        format!(
            "to go on with the data of {names}, which loses the writes that only the majority \
             took, run `kubectl ballast recover {store}`"
        )
    } else {
        format!("the volume of {names} is damaged or going, so put it back if you can")
    };
    format!(
        "{names} may hold the only copy of some writes, so delete no claim; {save}{remedy}; \
         `kubectl ballast status {store}` compares the sides, and says how to keep the majority's; \
         {HELD}"
    )
}

fn undecided_advice(view: &View) -> String {
    format!(
        "each side may hold the only copy of some writes, so delete no claim; bring back any \
         member that is down, so that a majority can decide; if none forms, `kubectl ballast \
         status {}` says how to save the sides and choose one; {HELD}",
        view.desired.name
    )
}

/// Describes each wrong member once, so that the advice still fits into the note of an event.
fn findings(mismatches: &[&Mismatch]) -> String {
    let mut described = BTreeSet::new();
    let texts = mismatches.iter().filter_map(|mismatch| {
        let (wrong, _) = mismatch.members();
        let is_new = described.insert((wrong, mismatch.kind, mismatch.undecided));
        is_new.then(|| describe(mismatch))
    });
    texts.collect::<Vec<_>>().join("; ")
}

fn members_with(view: &View, standing: Standing) -> Vec<&Slot> {
    let slots = view.slots.values();
    slots
        .filter(|slot| view.standing(slot) == Some(standing))
        .collect()
}

/// The advice where some members lack writes. It begins with the remedy that keeps those writes.
fn revision_advice(view: &View) -> String {
    let store = &view.desired.name;

    // A serving member is preferred, because it can be saved and can fill new members.
    let higher = members_with(view, Standing::Higher);
    let Some(best) = higher.iter().min_by_key(|slot| !slot.is_serving()) else {
        return format!("{}, and restore the best; {HELD}", save_each(view));
    };

    let name = view.name(best);
    let remedy = if best.is_serving() {
        save_and_replace_the_others(view, &name)
    } else {
        format!(
            "delete no claim, and see `kubectl describe pod {name}`; if {name} does not become \
             ready, go on from its volume with `kubectl ballast recover {store}`"
        )
    };

    match higher.len() {
        1 => format!(
            "{name} may hold the only copy of the data: {remedy}; replacing {name} instead loses \
             those writes; {HELD}"
        ),
        _ => format!("keep the data of {name}: {remedy}; {HELD}"),
    }
}

/// The remedy while the member `name`, which is of the higher side, serves.
fn save_and_replace_the_others(view: &View, name: &str) -> String {
    let store = &view.desired.name;
    let save = match view.desired.backup {
        Some(_) => format!("kubectl ballast backup {store}"),
        None => format!("kubectl ballast shell {store} {name} -- etcdctl snapshot save FILE"),
    };

    let replace = replace_commands(view, &members_with(view, Standing::Lower));
    format!("save it with `{save}`, then run {replace}")
}

/// The advice where members hold different content at one revision, which a majority can settle.
fn content_advice(view: &View) -> String {
    let outvoted = members_with(view, Standing::Outvoted);
    if outvoted.is_empty() {
        return format!(
            "{}, and bring back any member that is down, so that a majority can decide; until \
             then the operator adds no member",
            save_each(view)
        );
    }

    let replace = replace_commands(view, &outvoted);
    if view.desired.repair.automatic {
        format!("the operator replaces what differs from the majority, as {replace} would")
    } else {
        format!("run {replace}")
    }
}

fn save_each(view: &View) -> String {
    let store = &view.desired.name;
    format!(
        "save each side with `kubectl ballast shell {store} MEMBER -- etcdctl snapshot save FILE`"
    )
}

fn replace_commands(view: &View, members: &[&Slot]) -> String {
    let store = &view.desired.name;
    let command = |slot: &&Slot| format!("`kubectl ballast replace {store} {}`", view.name(slot));
    let commands: Vec<_> = members.iter().map(command).collect();
    commands.join(" and then ")
}
