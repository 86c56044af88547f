//! Reads the store's status and the writer's reports throughout the month, and changes nothing.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_e2e::progress::say;
use ballast_e2e::wait::now;
use serde_json::Value;

use super::DAY_SECS;
use crate::scenarios::store::Store;
use crate::scenarios::world::{list, text};

const WRITER_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Journal {
    pub start: Instant,
    facts: Mutex<Facts>,
}

/// Times are seconds since the month began.
#[derive(Default)]
pub(super) struct Facts {
    pub lines: Vec<String>,
    pub acknowledged: u64,
    pub last_acknowledged: f64,
    /// The writer's gaps of half a second or more.
    pub gaps: Vec<Range<f64>>,
    /// When the store refused the writer with NOSPACE.
    pub no_space: Vec<Range<f64>>,
    /// These four hold what tells one from another: a name or a time.
    pub backups: BTreeSet<String>,
    pub backup_proofs: BTreeSet<String>,
    pub archive_proofs: BTreeSet<String>,
    pub defragmentations: BTreeSet<String>,
    pub failed_proofs: BTreeSet<String>,
    pub first_status: Option<Value>,
    /// The machine's load average, at each reading of the status.
    pub load: Vec<f64>,
    /// Readings that failed. One of the writer's may have held a gap.
    pub errors: Vec<String>,
    state: String,
}

/// The day of the calendar, counted from 1.
pub(super) fn day(seconds: f64) -> f64 {
    1.0 + seconds / DAY_SECS as f64
}

impl Journal {
    pub(super) fn new() -> Self {
        Self {
            start: now(),
            facts: Mutex::default(),
        }
    }

    pub(super) fn seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    pub(super) fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().expect("no holder panics")
    }

    pub(super) fn note(&self, text: &str) {
        let seconds = self.seconds();
        let line = format!("day {:>4.1} {seconds:>5.0} s  {text}", day(seconds));
        say(&line);
        self.facts().lines.push(line);
    }

    /// Keeps the journal while `month` runs.
    pub(super) fn during<T>(&self, store: &Store<'_>, month: impl FnOnce() -> T) -> T {
        type Read = fn(&Journal, &Store<'_>, f64) -> Result<()>;
        let readers: [(Duration, Read); 2] = [
            (WRITER_INTERVAL, Self::read_writer),
            (STATUS_INTERVAL, Self::read_status),
        ];
        std::thread::scope(|scope| {
            let _running = readers.map(|(interval, read)| {
                let (running, finished) = mpsc::channel::<()>();
                scope.spawn(move || {
                    let mut last = 0.0;
                    while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                        if let Err(error) = read(self, store, last) {
                            self.facts().errors.push(format!("{error:#}"));
                        }
                        last = self.seconds();
                    }
                });
                running
            });
            month()
        })
    }

    fn read_writer(&self, store: &Store<'_>, since: f64) -> Result<()> {
        let report = store.get("pods/writer:8080/proxy/report")?;
        let now = self.seconds();
        for gap in list(&report["gapSeconds"]).iter().filter_map(Value::as_f64) {
            self.note(&format!("no write for {gap:.2} s"));
            self.facts().gaps.push(now - gap..now);
        }
        let mut facts = self.facts();
        if text(&report["lastError"]).contains("database space exceeded") {
            facts.no_space.push(since..now);
        }
        if let Some(count) = report["acknowledged"].as_u64().filter(|count| *count > 0) {
            facts.acknowledged += count;
            facts.last_acknowledged = now;
        }
        Ok(())
    }

    fn read_status(&self, store: &Store<'_>, _: f64) -> Result<()> {
        let (status, backups) = (store.status()?, store.get_custom("storebackups")?);
        let load = std::fs::read_to_string("/proc/loadavg")?;
        let load = load.split(' ').next().context("no load")?.parse()?;
        let state = state(&status);
        if std::mem::replace(&mut self.facts().state, state.clone()) != state {
            self.note(&format!("{state}: {}", text(&status["message"])));
        }
        let facts = &mut *self.facts();
        facts.load.push(load);
        let owned = |value: &Value| value.as_str().map(str::to_owned);
        facts.backups.extend(owned(&status["lastBackup"]["name"]));
        for member in list(&status["members"]) {
            let time = member["lastDefragmentationTime"].as_str();
            let name = &member["name"];
            (facts.defragmentations).extend(time.map(|time| format!("{name} {time}")));
        }
        let mut record =
            |proof: &Value, passed: &mut BTreeSet<String>| match text(&proof["outcome"]) {
                "Passed" => passed.extend(owned(&proof["time"])),
                "Failed" => facts.failed_proofs.extend([proof.to_string()]),
                _ => {}
            };
        record(&status["archive"]["lastProof"], &mut facts.archive_proofs);
        for backup in list(&backups["items"]) {
            record(&backup["status"]["verified"], &mut facts.backup_proofs);
        }
        facts.first_status.get_or_insert(status);
        Ok(())
    }
}

/// The status in a few words, which change only when something happens.
fn state(status: &Value) -> String {
    let columns = &status["columns"];
    let mut state = format!("{} {}", text(&columns["members"]), text(&columns["status"]));
    for condition in list(&status["conditions"]) {
        let (name, holds) = (text(&condition["type"]), condition["status"] == "True");
        let is_notable = match name {
            "Degraded" | "NoSpace" => holds,
            "Archiving" | "BackupReady" | "BackupVerified" | "Compacting" => !holds,
            _ => false,
        };
        if is_notable {
            state += &format!(", {name}={}", text(&condition["reason"]));
        }
    }
    state
}
