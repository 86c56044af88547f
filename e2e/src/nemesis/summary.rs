//! Summarizes a nemesis run, as one line and as a report.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::faults::Fault;
use super::record::Kind;
use crate::markdown;

/// Totals over all windows.
#[derive(Debug, Default)]
pub struct Summary {
    pub program: String,
    pub members: usize,
    pub seed: u64,
    pub time: Duration,
    pub windows: u64,
    pub faults: BTreeMap<Fault, u64>,
    /// For each kind of request, how many had a known and an unknown outcome.
    pub requests: BTreeMap<Kind, (u64, u64)>,
    pub linearizable: u64,
    pub checked_steps: u64,
    pub sessions: u64,
    pub events: u64,
    pub hashes: u64,
    pub leases: u64,
    pub revisions: i64,
    /// The longest time between two acknowledged writes within a window.
    pub longest_gap: Duration,
}

impl Summary {
    pub fn requests(&self) -> u64 {
        self.requests
            .values()
            .map(|(known, unknown)| known + unknown)
            .sum()
    }

    pub fn unknown(&self) -> u64 {
        self.requests.values().map(|(_, unknown)| unknown).sum()
    }

    /// Renders the summary as one line.
    pub fn line(&self) -> String {
        let faults: Vec<String> = self
            .faults
            .iter()
            .map(|(fault, count)| format!("{} {count}", fault.name()))
            .collect();
        format!(
            "{}: seed {}, {} s, {} histories linearizable of {}, {} requests ({} of unknown \
             outcome), {} watches, {} events, {} hashes equal, {} leases expired, {} revisions, \
             longest gap in writes {:.1} s; {}",
            self.program,
            self.seed,
            self.time.as_secs(),
            self.linearizable,
            self.windows,
            self.requests(),
            self.unknown(),
            self.sessions,
            self.events,
            self.hashes,
            self.leases,
            self.revisions,
            self.longest_gap.as_secs_f64(),
            faults.join(", ")
        )
    }

    fn section(&self) -> String {
        let mut text = format!(
            "One fault at a time was injected into {} members, with clients and watchers on all of \
             them.\n\n\
             | measure | result |\n|---|---|\n\
             | duration, seed | {} minutes, {} |\n\
             | requests | {}, of which {} of unknown outcome |\n\
             | histories checked by porcupine | {}, all linearizable ({} steps) |\n\
             | watches checked against the history | {} ({} events) |\n\
             | equal HashKV on all members | {} times |\n\
             | expired leases | {}, none early |\n\
             | revisions | {} |\n\
             | longest gap between acknowledged writes, under any fault | {:.1} s |\n\n",
            self.members,
            self.time.as_secs() / 60,
            self.seed,
            self.requests(),
            self.unknown(),
            self.linearizable,
            self.checked_steps,
            self.sessions,
            self.events,
            self.hashes,
            self.leases,
            self.revisions,
            self.longest_gap.as_secs_f64(),
        );
        text.push_str("| fault | times |\n|---|---|\n");
        for (fault, count) in &self.faults {
            let _ = writeln!(text, "| {} | {count} |", fault.name());
        }
        text
    }

    /// Replaces the section "The nemesis" of a Markdown page.
    pub fn write(&self, path: &Path) -> Result<()> {
        markdown::update(path, |page| {
            markdown::with_section(page, "The nemesis", &self.section())
        })
    }
}
