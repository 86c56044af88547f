//! Recognises the source of a cut-over by its alarms, which name made-up members.
//!
//! Only the copy's journal knows whether the move is decided. So the advice leads to the commands
//! that read that journal, and never to clearing an alarm by hand.

use ballast_text::mirror::{DECIDED_PREFIX, is_of_mirror};
use ballast_text::top::Alarm;

use super::survey::{Answer, Survey};
use super::verdict::{Finding, Kind, Verdict};

const IF_DECIDED: &str = "The move is decided, so finish it: repeat the `ballast move` command on \
    each machine where the old store still runs";
const IF_UNKNOWN: &str = "If the new store runs, send the clients there, and stop and disable the \
    old members. If the cut-over still runs, do what it prints. If it was interrupted, repeat its \
    command; or start its mirror again, which reopens this store unless the move is decided, and \
    is safe only if no other copy was cut over";

pub(super) fn judge(survey: &Survey<'_>, verdict: &mut Verdict) {
    let (blocked, others): (Vec<_>, Vec<_>) = survey
        .answers
        .iter()
        .partition(|answer| marks(answer).next().is_some());
    if blocked.is_empty() {
        return;
    }

    let is_decided = blocked
        .iter()
        .copied()
        .flat_map(marks)
        .any(|id| id >> 32 == DECIDED_PREFIX);
    let message = format!(
        "the store at {} is the source of a cut-over, whose alarm makes it refuse writes on \
         purpose. Leave its alarms in place, or two stores may take writes. {}",
        urls(&blocked),
        if is_decided { IF_DECIDED } else { IF_UNKNOWN }
    );
    verdict.add(Finding::problem(Kind::CutOver, message));

    let mut note =
        "nothing else was examined; ask about the new store with only its endpoints".to_owned();
    if !others.is_empty() {
        note += &format!(". The cut-over's alarm is absent at {}", urls(&others));
    }
    verdict.note_unexamined(note);
}

/// The member IDs in the alarms of cut-overs. On etcd 3.5, one of those alarms is NOSPACE.
fn marks(answer: &Answer) -> impl Iterator<Item = u64> {
    Alarm::all(&answer.status)
        .map(|alarm| alarm.member_id)
        .filter(|id| is_of_mirror(*id))
}

fn urls(answers: &[&Answer]) -> String {
    let urls: Vec<_> = answers.iter().map(|answer| answer.url.as_str()).collect();
    urls.join(",")
}
