//! Says in a few words what changed between two versions of an object, and which program did it.

use std::collections::BTreeSet;

use serde_json::Value;

/// The API server changes these along with others.
const BOOKKEEPING: [&str; 2] = ["metadata.generation", "metadata.managedFields"];
/// A longer value is left to `diff`.
const VALUE_BYTES_MAX: usize = 48;

/// A field that was added, removed or changed.
pub(super) struct Change<'a> {
    /// Names of fields, and indexes in brackets.
    path: Vec<String>,
    before: Option<&'a Value>,
    after: Option<&'a Value>,
}

/// The changed fields, those of the metadata and of the status last.
pub(super) fn between<'a>(before: &'a Value, after: &'a Value) -> Vec<Change<'a>> {
    let mut changes = Vec::new();
    compare(&[], Some(before), Some(after), &mut changes);
    changes.sort_by_key(|change| {
        let first = change.path.first().map(String::as_str);
        (first == Some("status"), first == Some("metadata"))
    });
    changes
}

fn compare<'a>(
    path: &[String],
    before: Option<&'a Value>,
    after: Option<&'a Value>,
    changes: &mut Vec<Change<'a>>,
) {
    if before == after || BOOKKEEPING.contains(&path.join(".").as_str()) {
        return;
    }
    let below = |step: String| [path, &[step]].concat();
    let keys = |side: Option<&'a Value>| side.and_then(Value::as_object).into_iter().flatten();
    let keys: BTreeSet<_> = keys(before).chain(keys(after)).map(|(k, _)| k).collect();
    let is_map = [before, after].into_iter().flatten().all(Value::is_object);
    match (before, after) {
        _ if is_map && !keys.is_empty() => {
            for key in keys {
                let of = |side: Option<&'a Value>| side?.get(key);
                compare(&below(key.clone()), of(before), of(after), changes);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) if old.len() == new.len() => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&below(format!("[{index}]")), Some(old), Some(new), changes);
            }
        }
        _ => changes.push(Change {
            path: path.to_vec(),
            before,
            after,
        }),
    }
}

impl Change<'_> {
    /// `spec.replicas: 1 -> 3`, `+data.added` or `-data.removed`.
    pub(super) fn describe(&self, with_values: bool) -> String {
        let path = self.path.join(".").replace(".[", "[");
        let short = |value: &Value| {
            let is_plain = with_values && !value.is_array() && !value.is_object();
            let text = is_plain.then(|| value.to_string());
            text.filter(|text| text.len() <= VALUE_BYTES_MAX)
        };
        match (self.before, self.after) {
            (None, _) => format!("+{path}"),
            (_, None) => format!("-{path}"),
            (Some(before), Some(after)) => match short(before).zip(short(after)) {
                Some((before, after)) => format!("{path}: {before} -> {after}"),
                None => path,
            },
        }
    }

    /// Whether an entry of `managedFields` has this field, or a part of the list that holds it.
    fn is_owned_by(&self, entry: &Value) -> bool {
        let mut names = self.path.iter().take_while(|step| !step.starts_with('['));
        let owned = names.try_fold(&entry["fieldsV1"], |set, name| set.get(format!("f:{name}")));
        self.after.is_some() && owned.is_some()
    }
}

/// The program that wrote `after`, if `managedFields` tells. It does not for a removal.
pub(super) fn manager(before: &Value, after: &Value, changes: &[Change<'_>]) -> Option<String> {
    fn entries(object: &Value) -> impl Iterator<Item = &Value> {
        let list = object["metadata"]["managedFields"].as_array();
        list.into_iter().flatten()
    }
    let stamp =
        |entry: &Value| ["manager", "operation", "subresource", "time"].map(|f| entry[f].clone());
    let is_new = |entry: &&Value| entries(before).all(|old| stamp(old) != stamp(entry));
    let newest = entries(after).filter(is_new);
    // Times are whole seconds, so a second write within one leaves its entry's stamp as it was.
    let sole_owner = || {
        let mut owners = entries(after).filter(|e| changes.iter().any(|c| c.is_owned_by(e)));
        owners.next().filter(|_| owners.next().is_none())
    };
    let entry = newest
        .max_by_key(|e| e["time"].as_str())
        .or_else(sole_owner)?;
    entry["manager"].as_str().map(str::to_owned)
}
