//! Writes YAML for Kubernetes' programs.

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use yaml_serde::Result;

use crate::escape_lines;

/// YAML that kubectl reads back as `data`. It follows YAML 1.1, where a bare `yes` or `1_0` is no
/// string. yaml_serde cannot be told to quote a string, but does for a control character, so
/// such a string gets a mark that is then taken out.
pub fn write(data: &Value) -> Result<String> {
    let unique = hex::encode(&Sha256::digest(data.to_string())[..8]);
    let text = yaml_serde::to_string(&marked(data, &format!("\u{1}{unique}"))?)?;
    Ok(text.replace(&format!("\\x01{unique}"), ""))
}

fn marked(data: &Value, mark: &str) -> Result<yaml_serde::Value> {
    let string = |text: &str| {
        let is_word = ["y", "n", "yes", "no", "on", "off"].contains(&&*text.to_lowercase());
        let is_number = text.contains('_') && text.replace('_', "").parse::<f64>().is_ok();
        let needs_quotes = is_word || is_number || escape_lines(text) != text;
        format!("{}{text}", if needs_quotes { mark } else { "" }).into()
    };
    Ok(match data {
        Value::String(text) => string(text),
        Value::Array(items) => {
            let items = items.iter().map(|item| marked(item, mark));
            items.collect::<Result<Vec<_>>>()?.into()
        }
        Value::Object(map) => {
            let entries = map.iter().map(|(k, v)| Ok((string(k), marked(v, mark)?)));
            yaml_serde::Value::Mapping(entries.collect::<Result<_>>()?)
        }
        scalar => yaml_serde::to_value(scalar)?,
    })
}
