//! Finds the processes that descend from a suite, whatever their process group.

use std::fs;

use rustix::process::Pid;

pub(super) struct Process {
    pub id: Pid,
    pub name: String,
    parent: Option<Pid>,
}

impl Process {
    /// `stat` begins with `ID (NAME) STATE PARENT`, and a name may have parentheses and spaces.
    fn parse(stat: &str) -> Option<Self> {
        let (id, rest) = stat.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(')')?;
        Some(Self {
            id: Pid::from_raw(id.parse().ok()?)?,
            name: name.to_owned(),
            parent: Pid::from_raw(rest.split_whitespace().nth(1)?.parse().ok()?),
        })
    }
}

/// The process and its descendants, each after its parent.
pub(super) fn family_of(root: Pid) -> Vec<Process> {
    // A process may end at any moment, so a file that cannot be read is no error.
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = entries.filter_map(|entry| fs::read_to_string(entry.path().join("stat")).ok());
    let mut others: Vec<Process> = stats.filter_map(|stat| Process::parse(&stat)).collect();

    let mut family: Vec<Process> = others
        .extract_if(.., |process| process.id == root)
        .collect();
    let mut visited = 0;
    while let Some(parent) = family.get(visited).map(|process| process.id) {
        family.extend(others.extract_if(.., |process| process.parent == Some(parent)));
        visited += 1;
    }
    family
}
