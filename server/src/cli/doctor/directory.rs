//! Says what a directory holds, including what a move or a restore has left unfinished.
//!
//! Not here: reading the data (`ballast check`). That takes long, and its lock would keep the
//! member from starting meanwhile.

use std::fs;
use std::path::Path;

use ballast_storage::wal::foreign;
use ballast_text::shell_word;

use super::verdict::{Finding, Kind, Verdict};
use crate::config::data_dir::{EXCHANGED, MIRRORING, RESTORING, ROLLED_BACK};
use crate::config::nesting;
use crate::tools::migrate::import::adopt::ADOPTING;
use crate::tools::migrate::mirror::{self, Report};

pub(super) fn judge(dir: &Path, verdict: &mut Verdict) {
    if !fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return;
    }

    let shown = dir.display();
    let mut note = format!("only the disk of {shown} was examined, and not its data");
    if let Some(state) = obstacle(dir) {
        verdict.add(Finding::warning(
            Kind::Directory,
            format!("{shown} {state}"),
        ));
    } else if let Some(advice) = how_to_examine(dir) {
        note += &format!("; {advice}");
    }
    verdict.note_unexamined(note);
}

/// Why no server should simply be started here. The text follows the directory's name.
fn obstacle(dir: &Path) -> Option<&'static str> {
    let has = |name: &str| dir.join(name).exists();
    Some(if mirror::is_overtaken(dir) {
        "is the copy of a move whose source went back into service, so it is out of date; keep the \
         source running, and begin the move again in an empty directory. If a server has run on \
         this copy, keep both"
    } else if has(ADOPTING) {
        "holds an unfinished conversion of etcd's data; unless that still runs, start the member \
         again with the same flags, and delete nothing"
    } else if has(EXCHANGED) {
        "holds an interrupted move; repeat the command that was interrupted, and delete nothing"
    } else if has(RESTORING) && !has("member") {
        "holds an unfinished restore or import; unless that command still runs, repeat it"
    } else if dir.join("member").join(ROLLED_BACK).exists() {
        "belongs to a member that was found to have lost log entries; keep the directory, and \
         follow the advice that the member logs at its start"
    } else {
        return None;
    })
}

fn how_to_examine(dir: &Path) -> Option<String> {
    let (member, word) = (dir.join("member"), shell_word(&dir.to_string_lossy()));
    let is_of_etcd = foreign::has_etcd_files(&member) && !foreign::has_own_database(&member);

    Some(if dir.join(MIRRORING).exists() {
        format!(
            "it is a mirror that is not cut over, so run `ballast mirror report --data-dir={word}`"
        )
    } else if is_of_etcd && Report::find(dir).is_ok() {
        format!(
            "a mirror has written it for etcd, so run `ballast mirror report --data-dir={word}`"
        )
    } else if is_of_etcd {
        "it is a data directory of etcd".to_owned()
    } else if member.is_dir() {
        format!(
            "while its member is stopped, run `ballast check --data-dir={word}` with any --wal-dir"
        )
    } else {
        let missed = nesting::check_before_reading(dir).err()?;
        format!("{missed} `ballast check` verifies a stopped member's data")
    })
}
