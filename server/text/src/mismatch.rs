//! Words how members' data differs, for their logs, `ballast doctor` and the operator.

use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};

use crate::escape_controls;

/// The evidence against a member whose initial data may well be the same as the others'.
pub const OTHER_CLUSTER_ID: &str = "they were founded with different cluster IDs";

/// Names both members, with their revisions and numbers of keys, and says which is wrong.
pub fn describe(mismatch: &Mismatch) -> String {
    let (wrong, other) = sides(mismatch);
    // Only another origin or history has evidence in words.
    let figures = if mismatch.evidence.is_empty() {
        format!(
            "at log index {} they had revisions {} and {}, and when that was found, {} and {} keys",
            mismatch.log_index, wrong.revision, other.revision, wrong.keys, other.keys
        )
    } else if mismatch.evidence == OTHER_CLUSTER_ID {
        format!("{OTHER_CLUSTER_ID}, as when different tools restore one backup")
    } else {
        escape_controls(mismatch.evidence.clone())
    };

    let (wrong, other) = (name_of(&wrong), name_of(&other));
    let what = match mismatch.kind() {
        Kind::Revision => "revisions",
        Kind::Content => "content",
        Kind::Origin if mismatch.evidence == OTHER_CLUSTER_ID => "cluster ID",
        Kind::Origin => "initial data",
        Kind::History => "history",
    };
    if mismatch.undecided {
        format!("{wrong} and {other} differ in their {what}, and neither has a majority: {figures}")
    } else if mismatch.kind() == Kind::Content {
        format!("{wrong} holds other content than {other} and a majority: {figures}")
    } else if mismatch.by_majority {
        format!("{wrong} differs in its {what} from {other} and a majority: {figures}")
    } else if mismatch.kind() == Kind::Origin {
        // That data may be an old backup of this very store, which then lacks nothing.
        format!("{wrong} began empty, and {other} came later with data: {figures}")
    } else {
        format!("{wrong} lacks writes that {other} has: {figures}")
    }
}

/// What an administrator who runs the members should do. The remedy that keeps the data is first.
pub fn advice(mismatch: &Mismatch) -> String {
    let (wrong_side, other_side) = sides(mismatch);
    let (wrong, other) = (name_of(&wrong_side), name_of(&other_side));
    let mut save = format!(
        "first save both sides: with each member's client URL, run `etcdctl snapshot save FILE` \
         against {wrong} and against {other}, or stop the member and copy its data directory \
         together with any --wal-dir"
    );
    for side in [&wrong_side, &other_side] {
        if side.unapplied > 0 {
            save += &format!(
                "; copy the directories of {} in any case, because its log ends in entries that a \
                 snapshot and its figures lack",
                name_of(side)
            );
        }
    }

    if mismatch.founded_apart {
        format!(
            "{wrong} was started empty before {other}, which has data; {save}. If that data is an \
             older backup of this store, take the first choice. To keep the data of {wrong} ({}), \
             which loses that of {other}: end the stop with `etcdctl member remove {:x}`. To keep \
             the data of {other} ({}), which loses all writes to {wrong}: stop all members that \
             started empty, empty their data and WAL directories, and start them again; if they \
             exit because they have run before, {}. After either choice, if clients have seen a \
             higher revision than the store then has, {}",
            holdings(&wrong_side),
            other_side.member_id,
            holdings(&other_side),
            restore_from(&other, mismatch),
            restore_from("the last leader", mismatch),
        )
    } else if mismatch.undecided {
        format!(
            "{save}. Then start all other members, so that a majority can decide. If none forms, \
             choose between {wrong} ({}) and {other} ({}), which loses what only the other holds: {}",
            holdings(&wrong_side),
            holdings(&other_side),
            restore_from("the chosen member", mismatch),
        )
    } else if mismatch.kind() == Kind::Content {
        format!("stop {wrong} and run `ballast rebuild` on it")
    } else if mismatch.by_majority {
        let [first, second] = choices_against_majority(mismatch);
        format!("{wrong} may hold the only copy of some writes, so {save}. {first}. {second}")
    } else {
        format!(
            "keep the data of {other}, which may be the only copy; {save}. Then stop {wrong} and \
             run `ballast rebuild` on it; if {other} is not ready, {}. To keep the data of {wrong} \
             ({}) instead, which loses what only {other} holds ({}): {}",
            restore_from(&other, mismatch),
            holdings(&wrong_side),
            holdings(&other_side),
            give_up(&other_side, &wrong_side, mismatch),
        )
    }
}

fn choices_against_majority(mismatch: &Mismatch) -> [String; 2] {
    let (wrong_side, other_side) = sides(mismatch);
    let wrong = name_of(&wrong_side);
    let keep_member = format!(
        "To keep the data of {wrong} ({}), which loses the writes that the majority took without \
         it: {}",
        holdings(&wrong_side),
        restore_from(&wrong, mismatch),
    );
    let keep_majority = format!(
        "To keep the majority's data ({}), which loses what only {wrong} holds: {}",
        holdings(&other_side),
        give_up(&wrong_side, &other_side, mismatch),
    );

    // A founder from the majority's own backup usually holds nothing that the majority lacks.
    if mismatch.evidence == OTHER_CLUSTER_ID {
        [keep_majority, keep_member]
    } else {
        [keep_member, keep_majority]
    }
}

/// How to go on with the side `kept`, which has a quorum, at revisions that no client has seen.
fn give_up(lost: &Side, kept: &Side, mismatch: &Mismatch) -> String {
    if highest_revision(lost) > latest(kept).revision {
        let restore = restore_from("the last leader", mismatch);
        return format!("clients may have seen higher revisions than the majority's, so {restore}");
    }

    format!(
        "run `etcdctl member remove {:x}`, stop {}, empty its data and WAL directories, and add it \
         again; if the store has an archive, then run `ballast accept-loss --endpoints URL`",
        lost.member_id,
        name_of(lost)
    )
}

fn restore_from(source: &str, mismatch: &Mismatch) -> String {
    let (wrong, other) = sides(mismatch);
    let highest = highest_revision(&wrong).max(highest_revision(&other));
    format!(
        "stop all members, run `ballast restore --from DIR --above {highest} --data-dir NEW --name \
         NAME --initial-cluster NAME=URL --initial-advertise-peer-urls URL` with the data directory, \
         name and peer URL of {source} (and any --wal-dir as --source-wal-dir), start it on NEW \
         (with a new --wal-dir, if it has one), add the others with empty directories, and give \
         any archiver the --replaces that the restore prints"
    )
}

/// The highest revision that clients may have seen of a side.
fn highest_revision(side: &Side) -> i64 {
    latest(side)
        .revision
        .saturating_add_unsigned(side.unapplied)
}

/// How much a member holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    pub revision: i64,
    pub keys: u64,
}

/// The latest figures of a side. Until its member has reported any, those of the finding count.
pub fn latest(side: &Side) -> Figures {
    let (revision, keys) = match side.latest_revision {
        0 => (side.revision, side.keys),
        revision => (revision, side.latest_keys),
    };
    Figures { revision, keys }
}

/// A side's latest revision and number of keys, in words.
pub fn holdings(side: &Side) -> String {
    let Figures { revision, keys } = latest(side);
    let noun = if keys == 1 { "key" } else { "keys" };
    format!("revision {revision}, {keys} {noun}")
}

/// The wrong side, and the other.
pub fn sides(mismatch: &Mismatch) -> (Side, Side) {
    let side = |side: &Option<Side>| side.clone().unwrap_or_default();
    (side(&mismatch.wrong), side(&mismatch.other))
}

/// The kind, as the label of a metric.
pub fn label(kind: Kind) -> &'static str {
    match kind {
        Kind::Revision => "revision",
        Kind::Content => "content",
        Kind::Origin => "origin",
        Kind::History => "history",
    }
}

fn name_of(side: &Side) -> String {
    escape_controls(side.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(log_index: u64, wrong: u64, other: u64) -> Mismatch {
        let side = |member_id| Side {
            member_id,
            name: format!("m{member_id}\n"),
            revision: 10 * member_id as i64,
            keys: member_id,
            ..Side::default()
        };
        Mismatch {
            log_index,
            wrong: Some(side(wrong)),
            other: Some(side(other)),
            ..Mismatch::default()
        }
    }

    #[test]
    fn a_description_names_both_sides_with_their_figures_on_one_line() {
        let text = describe(&found(7, 1, 2));
        assert!(text.contains("revisions 10 and 20"), "{text}");
        assert!(text.ends_with("1 and 2 keys"), "{text}");
        assert!(text.starts_with("m1") && !text.contains('\n'), "{text}");
    }

    #[test]
    fn the_majority_is_restored_while_the_outvoted_member_has_a_higher_revision() {
        let mut mismatch = Mismatch {
            by_majority: true,
            ..found(7, 2, 1)
        };
        let text = advice(&mismatch);
        assert_eq!(text.matches("--above 20 ").count(), 2, "{text}");
        assert!(!text.contains("member remove"), "{text}");
        assert!(text.contains("together with any --wal-dir"), "{text}");
        assert_eq!(text.matches("--source-wal-dir").count(), 2, "{text}");

        let majority = mismatch.other.as_mut().unwrap();
        (majority.latest_revision, majority.latest_keys) = (322, 300);
        let text = advice(&mismatch);
        assert!(text.contains("(revision 322, 300 keys)"), "{text}");
        assert!(text.contains("`etcdctl member remove 2`"), "{text}");

        mismatch.wrong.as_mut().unwrap().unapplied = 303;
        let text = advice(&mismatch);
        assert_eq!(text.matches("--above 323 ").count(), 2, "{text}");
        assert!(text.contains("copy the directories of m2"), "{text}");
    }

    #[test]
    fn another_cluster_id_alone_is_not_called_other_data() {
        let mismatch = Mismatch {
            kind: Kind::Origin.into(),
            by_majority: true,
            evidence: OTHER_CLUSTER_ID.to_owned(),
            ..found(7, 1, 2)
        };
        let (what, advice) = (describe(&mismatch), advice(&mismatch));
        assert!(what.contains("differs in its cluster ID"), "{what}");
        assert!(advice.find("member remove").unwrap() < advice.find("ballast restore").unwrap());
    }

    #[test]
    fn the_first_choice_beside_a_late_founder_empties_nothing() {
        let mismatch = Mismatch {
            kind: Kind::Origin.into(),
            founded_apart: true,
            ..found(7, 2, 1)
        };
        let (what, advice) = (describe(&mismatch), advice(&mismatch));
        assert!(!what.contains("lacks writes"), "{what}");
        assert!(advice.find("member remove").unwrap() < advice.find("empty their").unwrap());
    }
}
