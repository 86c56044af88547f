//! Words how members' data differs, for their logs, `ballast doctor` and the operator.

use std::collections::BTreeMap;

use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};

use crate::escape_controls;

/// Names both members, with their revisions and numbers of keys, and says which is wrong.
pub fn describe(mismatch: &Mismatch) -> String {
    let (wrong, other) = sides(mismatch);
    let figures = format!(
        "at log index {} they had revisions {} and {}, and when that was found, {} and {} keys",
        mismatch.log_index, wrong.revision, other.revision, wrong.keys, other.keys
    );

    let (wrong, other) = (name_of(&wrong), name_of(&other));
    match mismatch.kind() {
        Kind::Revision => format!("{wrong} lacks writes that {other} has: {figures}"),
        Kind::Content if mismatch.undecided => format!(
            "{wrong} and {other} hold different content, and neither has a majority: {figures}"
        ),
        Kind::Content => {
            format!("{wrong} holds other content than {other} and a majority: {figures}")
        }
    }
}

/// What an administrator who runs the members should do. The remedy that keeps the data is first.
pub fn advice(mismatch: &Mismatch) -> String {
    let (wrong, other) = sides(mismatch);
    let (wrong, other) = (name_of(&wrong), name_of(&other));
    match mismatch.kind() {
        Kind::Revision if mismatch.founded_apart => format!(
            "{wrong} was started empty before {other}, which was restored; save a snapshot of {wrong} if clients have written to it; then stop all members that started empty, empty their data and WAL directories, and start them again; or, to keep their data instead, remove {other} from their cluster"
        ),
        Kind::Revision => format!(
            "keep the data of {other}, which may be the only copy, and save a snapshot of it; then stop {wrong} and run `ballast rebuild` on it; if {other} is not ready, follow the advice in its own log"
        ),
        Kind::Content if mismatch.undecided => {
            format!("save a snapshot of both {wrong} and {other}, and start all other members")
        }
        Kind::Content => format!("stop {wrong} and run `ballast rebuild` on it"),
    }
}

/// The mismatches that several members report, with each pair of members once.
pub fn distinct<'a>(reported: impl IntoIterator<Item = &'a Mismatch>) -> Vec<&'a Mismatch> {
    let mut by_pair = BTreeMap::new();
    for mismatch in reported {
        let (wrong, other) = sides(mismatch);
        let (one, other) = (wrong.member_id, other.member_id);
        let known = by_pair
            .entry((one.min(other), one.max(other)))
            .or_insert(mismatch);
        if prevails(mismatch, known) {
            *known = mismatch;
        }
    }
    by_pair.into_values().collect()
}

/// Whether `one` replaces `other`, another finding about the same two members.
///
/// The first decision stands. Members with different data get different results from the same
/// transactions, so the wrong side may later overtake the right one.
pub fn prevails(one: &Mismatch, other: &Mismatch) -> bool {
    (one.undecided, one.log_index) < (other.undecided, other.log_index)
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
    fn each_pair_is_listed_once_with_its_first_decision() {
        let undecided = Mismatch {
            undecided: true,
            ..found(3, 1, 2)
        };
        let reported = [found(9, 1, 2), undecided, found(7, 2, 1), found(8, 1, 3)];
        assert_eq!(distinct(&reported), [&reported[2], &reported[3]]);
    }
}
