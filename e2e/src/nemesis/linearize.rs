//! Checks histories for linearizability with porcupine, through the program in `e2e/go/linearize`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use ballast_testkit::oracles::{Event, Kv};
use serde::Deserialize;

use super::record::{Kind, Op, Window};
use crate::host::tools;

/// The JSON output of `linearize` for one history.
#[derive(Debug, Deserialize)]
pub struct Verdict {
    pub file: PathBuf,
    pub result: String,
    pub operations: u64,
    pub message: String,
}

impl Verdict {
    pub fn window(&self) -> String {
        let name = self.file.file_stem().unwrap_or_default();
        name.to_string_lossy().replace('-', " ")
    }
}

/// Checks a history file. With `nice`, it runs at a lower priority than the members.
pub fn check(file: &Path, nice: bool) -> Result<Verdict> {
    let program = tools::path("linearize")?;
    let mut command = if nice {
        let mut command = Command::new("nice");
        command.arg("-n10").arg(program);
        command
    } else {
        Command::new(program)
    };
    let output = command.arg(file).stdin(Stdio::null()).output()?;
    serde_json::from_slice(&output.stdout).with_context(|| {
        format!(
            "linearize {}: {}",
            file.display(),
            String::from_utf8_lossy(&output.stderr)
        )
    })
}

/// Verifies that the checker accepts known valid histories and rejects known invalid ones.
pub fn self_test(folder: &Path) -> Result<()> {
    for (name, window) in known_histories() {
        let file = folder.join(format!("known-{name}.json"));
        std::fs::write(&file, serde_json::to_vec(&window)?)?;
        let verdict = check(&file, false)?;
        let expected = if name.starts_with("valid") {
            "ok"
        } else {
            "illegal"
        };
        ensure!(
            verdict.result == expected,
            "the checker's verdict on the known history `{name}` is {}: {}",
            verdict.result,
            verdict.message
        );
    }
    Ok(())
}

/// Two puts of one key followed by a read, in valid and invalid variants.
fn known_histories() -> BTreeMap<&'static str, Window> {
    let kv = |value: &str, modified: i64, version: i64| Kv {
        key: "k/1".to_owned(),
        value: value.to_owned(),
        create: 2,
        modified,
        version,
        lease: 0,
    };
    let op = |kind, call: i64, revision| {
        let mut op = Op::new(0, 0, kind, "k/1");
        (op.call, op.back, op.known, op.revision) = (call, call + 5, true, revision);
        op
    };
    let mut first = op(Kind::Put, 0, 2);
    "v1".clone_into(&mut first.value);
    let mut second = op(Kind::Put, 10, 3);
    "v2".clone_into(&mut second.value);
    let mut read = op(Kind::Read, 20, 3);
    read.kvs = vec![kv("v2", 3, 2)];
    let event = |kv: Kv| Event {
        deleted: false,
        kv,
        prev: None,
    };
    let valid = Window {
        number: 0,
        fault: "none".to_owned(),
        revision: 1,
        kvs: Vec::new(),
        ops: vec![first, second, read],
        events: vec![event(kv("v1", 2, 1)), event(kv("v2", 3, 2))],
        begun: 0,
        ended: 100,
    };
    let with = |change: &dyn Fn(&mut Window)| {
        let mut window = valid.clone();
        change(&mut window);
        window
    };
    BTreeMap::from([
        (
            "valid, with one response lost",
            with(&|window| window.ops[1].known = false),
        ),
        (
            "a stale read",
            with(&|window| {
                window.ops[2].revision = 2;
                window.ops[2].kvs = vec![kv("v1", 2, 1)];
            }),
        ),
        (
            "a lost write",
            with(&|window| {
                window.ops[2].kvs.clear();
            }),
        ),
        (
            "one revision twice",
            with(&|window| window.ops[1].revision = 2),
        ),
        (
            "an event without a request",
            with(&|window| {
                window.ops.remove(1);
            }),
        ),
        ("valid", valid.clone()),
    ])
}
