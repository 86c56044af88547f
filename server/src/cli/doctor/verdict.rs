//! Ranks the findings, and prints them.

use ballast_text::{counted, escape_controls};
use serde::Serialize;
use serde_json::{Value, json};

/// The kinds of findings, the worst first: data at risk, refused writes, and then the rest. A cause
/// stands before its effects. Programs read these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum Kind {
    /// The store is the source of a move, and must not be repaired.
    CutOver,
    /// An error that a member reports of itself, such as that its files are gone.
    MemberError,
    DataMismatch,
    WritesLost,
    TwoStores,
    Corrupt,
    DiskFull,
    DiskHangs,
    CertificateExpired,
    PeerRefused,
    NoQuorum,
    NoSpace,
    MemoryFull,
    PrefixQuota,
    MemberDown,
    LinkBroken,
    NoLeader,
    Unreachable,
    PeerUrl,
    Directory,
    NoCompaction,
    NearQuota,
    LowDiskSpace,
    CertificateExpires,
    Slow,
    Timeouts,
    MemberBehind,
    Settings,
    Clocks,
    NoTimings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// Somebody must act, and the command fails.
    Problem,
    Warning,
}

impl Severity {
    pub(super) fn problem_if(must_act: bool) -> Self {
        if must_act {
            Self::Problem
        } else {
            Self::Warning
        }
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    severity: Severity,
    kind: Kind,
    /// What is wrong, and then what to do.
    message: String,
    /// Lines for a shell, without placeholders.
    commands: Vec<String>,
}

impl Finding {
    pub(super) fn new(severity: Severity, kind: Kind, message: String) -> Self {
        Self {
            severity,
            kind,
            message,
            commands: Vec::new(),
        }
    }

    pub(super) fn problem(kind: Kind, message: String) -> Self {
        Self::new(Severity::Problem, kind, message)
    }

    pub(super) fn warning(kind: Kind, message: String) -> Self {
        Self::new(Severity::Warning, kind, message)
    }

    pub(super) fn with(mut self, commands: impl IntoIterator<Item = String>) -> Self {
        self.commands.extend(commands);
        self
    }
}

/// What was found so far.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// The worst comes first.
    findings: Vec<Finding>,
    /// What was not examined, and other remarks that are no faults.
    notes: Vec<String>,
    /// A note names something that was not examined.
    is_partial: bool,
}

impl Verdict {
    /// What several members report in the same words is kept once.
    pub(super) fn add(&mut self, finding: Finding) {
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
            self.findings
                .sort_by_key(|finding| (finding.severity, finding.kind));
        }
    }

    pub(super) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Adds a note, and keeps the summary from vouching for more than was examined.
    pub(super) fn note_unexamined(&mut self, note: String) {
        self.is_partial = true;
        self.note(note);
    }

    pub(super) fn has(&self, kind: Kind) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind)
    }

    pub(super) fn has_commands(&self) -> bool {
        self.findings
            .iter()
            .any(|finding| !finding.commands.is_empty())
    }

    pub(super) fn must_act(&self) -> bool {
        self.count(Severity::Problem) > 0
    }

    fn count(&self, severity: Severity) -> usize {
        self.findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count()
    }

    fn summary(&self) -> String {
        let problems = self.count(Severity::Problem);
        let warnings = self.count(Severity::Warning);
        match (problems, warnings) {
            (0, 0) if self.is_partial => {
                "fast enough, and no fault in what was examined".to_owned()
            }
            (0, 0) => "fast enough, and nothing is wrong".to_owned(),
            (0, _) => counted(warnings, "warning"),
            (_, 0) => counted(problems, "problem"),
            _ => format!(
                "{} and {}",
                counted(problems, "problem"),
                counted(warnings, "warning")
            ),
        }
    }

    pub(super) fn render(&self) -> String {
        let mut lines = vec![format!("Verdict: {}.", self.summary())];
        for finding in &self.findings {
            lines.push(match finding.severity {
                Severity::Problem => format!("  - {}", finding.message),
                Severity::Warning => format!("  - warning: {}", finding.message),
            });
            lines.extend(finding.commands.iter().map(|line| format!("      {line}")));
        }

        let is_only_slow = self
            .findings
            .iter()
            .all(|finding| finding.kind == Kind::Slow);
        if is_only_slow && !self.must_act() {
            lines.push("No flags need to change.".to_owned());
        }
        lines.extend(self.notes.iter().map(|note| format!("Note: {note}.")));

        lines
            .into_iter()
            .map(|line| escape_controls(line) + "\n")
            .collect()
    }

    pub(super) fn to_json(&self) -> Value {
        json!({ "verdict": self.summary(), "findings": self.findings, "notes": self.notes })
    }
}
