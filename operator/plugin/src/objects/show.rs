//! Prepares a version of an object for the user's eyes: decoded, and without a Secret's values.

use anyhow::{Context as _, Result};
use ballast_archive::point::Point;
use ballast_text::duration;
use clap::Args;
use serde_json::{Value, json};

use super::source::{Query, Source, Version};
use super::stored::Stored;
use super::target::Address;

const HIDDEN: &str = "(hidden)";
const HIDDEN_AND_CHANGED: &str = "(hidden, changed)";

#[derive(Debug, Args)]
pub(super) struct ShowArgs {
    /// Show the values and the annotations of a Secret.
    #[arg(long)]
    show_secrets: bool,
    /// Keep metadata.managedFields in the object.
    #[arg(long)]
    show_managed_fields: bool,
}

impl ShowArgs {
    pub(super) fn hides_values_of(&self, object: &Value) -> bool {
        !self.show_secrets && object["apiVersion"] == "v1" && object["kind"] == "Secret"
    }

    /// The object as it may be printed. A hidden value says if it differs from that of `before`.
    pub(super) fn present(&self, object: &Value, before: Option<&Value>) -> Value {
        let mut shown = object.clone();
        if !self.show_managed_fields {
            let metadata = shown["metadata"].as_object_mut();
            metadata.map(|metadata| metadata.remove("managedFields"));
        }
        if !self.hides_values_of(object) {
            return shown;
        }
        let before = before.unwrap_or(object);
        // Several tools keep a copy of the whole object in an annotation, as kubectl does.
        hide(
            shown["metadata"].get_mut("annotations"),
            &before["metadata"]["annotations"],
        );
        for (field, value) in shown.as_object_mut().into_iter().flatten() {
            let is_plain = ["apiVersion", "kind", "metadata", "type", "immutable"];
            if !is_plain.contains(&field.as_str()) {
                hide(Some(value), &before[field]);
            }
        }
        shown
    }
}

fn hide(value: Option<&mut Value>, before: &Value) {
    match value {
        Some(Value::Object(map)) => {
            for (key, value) in map {
                hide(Some(value), &before[key]);
            }
        }
        Some(value) if before.is_null() || value == before => *value = json!(HIDDEN),
        Some(value) => *value = json!(HIDDEN_AND_CHANGED),
        None => {}
    }
}

/// The object of a version that is no deletion. The error has all that is known without it.
pub(super) fn object_of(version: &Version) -> Result<Value> {
    let object = Stored::parse(&version.value).and_then(|stored| stored.to_json());
    object.with_context(|| {
        let (key, revision, size) = (&version.key, version.revision, version.size);
        format!("cannot show {key} of revision {revision}, {size} bytes")
    })
}

/// The version that was current at a point, if the object existed there.
pub(super) async fn version_at(
    source: &Source,
    address: &Address,
    at: Point,
) -> Result<Option<Version>> {
    let query = Query {
        keys: vec![address.key(source.etcd_prefix())],
        at: Some(at),
        ..Query::default()
    };
    let (mut versions, mut found) = (source.read(&query)?, None);
    while let Some(version) = versions.next().await? {
        found = Some(version);
    }
    Ok(found)
}

/// Why nothing was found, and what to try.
pub(super) fn not_found(source: &Source, address: &Address, when: &str) -> String {
    let key = address.key(source.etcd_prefix());
    let reach = if source.has_archive() {
        ""
    } else {
        ". Without an archive, the history ends at the last compaction"
    };
    format!("{address} did not exist {when}: check its name, and --etcd-prefix for {key}{reach}")
}

pub(super) fn time_of(version: &Version) -> Option<String> {
    version.time.map(|time| format!("{time:.0}"))
}

/// Parses the start of a period: a point, or a bare age.
pub(super) fn start(text: &str) -> Result<Point, String> {
    match duration::lenient(text) {
        Ok(_) => format!("{text}-ago").parse(),
        Err(_) => text.parse().and_then(|point| match point {
            Point::Latest => Err("write an age such as 1h, a time, or revision:1234".to_owned()),
            point => Ok(point),
        }),
    }
}
