//! Values as kube-apiserver 1.38 stores them with compression, and frames that it refuses.
//!
//! `e2e/go/compressed` makes them with Kubernetes' own library, and gives them their names.
//! `make kube-values` writes them to `samples.jsonl`.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

static SAMPLES: LazyLock<Vec<Sample>> = LazyLock::new(|| {
    let lines = include_str!("samples.jsonl").lines();
    lines.map(Sample::parse).collect()
});

#[derive(Debug)]
pub struct Sample {
    pub name: String,
    /// What follows the API server's `--etcd-prefix`. It is empty if the value is no object.
    pub key: String,
    /// The object that was encoded, or null.
    pub object: Value,
    pub stored: Vec<u8>,
    pub verdict: Verdict,
}

/// What Kubernetes' library does when it reads the stored value.
#[derive(Debug)]
pub enum Verdict {
    Unpacks { sha256: String },
    Refuses { why: String },
}

impl Sample {
    pub fn all() -> &'static [Self] {
        &SAMPLES
    }

    pub fn named(name: &str) -> &'static Self {
        let found = Self::all().iter().find(|sample| sample.name == name);
        found.unwrap_or_else(|| panic!("no sample has the name {name}"))
    }

    fn parse(line: &str) -> Self {
        let line: Value = serde_json::from_str(line).expect("a sample is JSON");
        let text = |field: &str| line[field].as_str().unwrap_or_default().to_owned();
        let verdict = if line["refusal"].is_string() {
            let why = text("refusal");
            Verdict::Refuses { why }
        } else {
            let sha256 = text("plainSha256");
            Verdict::Unpacks { sha256 }
        };
        let stored = BASE64_STANDARD.decode(text("stored"));
        Self {
            name: text("name"),
            key: text("key"),
            object: line["object"].clone(),
            stored: stored.expect("a stored value is base64"),
            verdict,
        }
    }
}
