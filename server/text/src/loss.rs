//! Says what a loss of writes means, for the members' logs, `ballast doctor` and the operator.

use ballast_api::ballast::v1::Loss;

use crate::{escape_controls, shell_word};

/// How a store goes on without a restart, although it will repeat revisions.
pub const KEEP_REVISION: &str =
    "`ballast accept-loss --keep-revision --endpoints URL`, and restart every client";

/// Whether the loss keeps a member at `revision` from serving keys.
pub fn stops(loss: &Loss, revision: i64) -> bool {
    loss.stops && !loss.accepted && revision < loss.seen_revision
}

/// Says who has seen what the store lacks.
pub fn describe(loss: &Loss) -> String {
    let witness = if loss.timeline.is_empty() {
        "the operator has seen".to_owned()
    } else {
        format!("timeline {} of {} holds", loss.timeline, loss.archive)
    };
    escape_controls(format!(
        "the store went back although nobody restored it, and lacks writes up to revision {} that \
         {witness}",
        loss.seen_revision
    ))
}

/// What the administrator of a store at `revision` should do. The remedy that gets the writes back
/// is first.
pub fn advice(loss: &Loss, revision: i64) -> String {
    let highest = loss.seen_revision.max(revision);
    let get_back = if loss.timeline.is_empty() {
        restore("BACKUP", highest)
    } else {
        let source = format!(
            "{} --timeline {} --take-over",
            shell_word(&loss.archive),
            loss.timeline
        );
        restore(&escape_controls(source), highest)
    };

    let give_up = if revision < loss.seen_revision {
        format!("{}. Or run {KEEP_REVISION}", restart_above(highest))
    } else {
        "run `ballast accept-loss --endpoints URL`".to_owned()
    };

    format!(
        "first save the store with `etcdctl snapshot save FILE`. To get the writes back, which \
         loses those taken since: {get_back}. To keep the store's data (revision {revision}) and \
         give them up: {give_up}"
    )
}

/// How a store keeps its data, and goes on above the revision that clients have `seen`.
pub fn restart_above(seen: i64) -> String {
    format!(
        "clients have seen revision {seen}, so {} (DIR is the last leader's data directory, its \
         --wal-dir is given as --source-wal-dir, and an archiver needs the --replaces that the \
         restore prints)",
        restore("DIR", seen)
    )
}

fn restore(source: &str, above: i64) -> String {
    format!(
        "stop all members, run `ballast restore --from {source} --above {above} --data-dir NEW \
         --name NAME --initial-cluster NAME=URL --initial-advertise-peer-urls URL`, start that \
         member on NEW (with a new --wal-dir, if it has one), and add the others with empty \
         directories"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_allows_for_spaces_in_paths_and_for_a_separate_log() {
        let loss = Loss {
            seen_revision: 9,
            archive: "/srv/my backups".to_owned(),
            timeline: "first".to_owned(),
            ..Loss::default()
        };

        let text = advice(&loss, 5);
        assert!(
            text.contains("--from '/srv/my backups' --timeline"),
            "{text}"
        );
        assert!(text.contains("--source-wal-dir"), "{text}");
        assert_eq!(text.matches("a new --wal-dir").count(), 2, "{text}");
    }
}
