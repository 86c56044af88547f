//! Reads `--config-file`: turns the options of a YAML or JSON file into flag values.
//!
//! Files outlive releases, so an unknown option is skipped, as in etcd, but with a warning. An
//! option without a value has its default. If an option is repeated, the last value wins.
//!
//! etcd: configFromFile in server/embed/config.go, sigs.k8s.io/yaml.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use ballast_archive::text_file;

use super::flags::{self, CLIENT_ALLOWED_CN, Effect, Flag, Form};
use super::retired_flags::{Retired, Setting, Source};
use super::syntax::whole_number;
use super::values::{Stop, Values};
use super::yaml::{self, Node};

/// A larger file is something else, such as a database.
const FILE_BYTES_MAX: u64 = 1 << 20;
const SECTIONS: [&str; 5] = [
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "discovery-config",
    "discovery-config.client",
];
/// Options for which an empty string is a value and does not select the default.
const EMPTY_IS_A_VALUE: [&Flag; 3] = [
    flags::NAME,
    flags::INITIAL_CLUSTER,
    flags::INITIAL_CLUSTER_TOKEN,
];

pub(super) fn read(path: &str) -> Result<Values, Stop> {
    let bytes = read_bounded(&ballast_text::path::expand(path)).map_err(Stop::BadConfig)?;
    let mut values = parse(&bytes).map_err(|why| Stop::BadFlag(format!("{path}: {why}")))?;
    for warning in &mut values.warnings {
        *warning = format!("{path}: {warning}");
    }
    values.from_file = Some(path.to_owned());
    Ok(values)
}

/// Reads any file of settings as text, however an editor has encoded it.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    decode(&read_bounded(path)?).map_err(|why| format!("{}: {why}", path.display()))
}

/// Reads at most one byte more than [`decode`] accepts.
fn read_bounded(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("open {}: {error}", path.display()))?;
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!(
            "more than {FILE_BYTES_MAX} bytes: not a configuration file"
        ));
    }
    Ok(text_file::decode(bytes))
}

pub(super) fn parse(bytes: &[u8]) -> Result<Values, String> {
    let text = decode(bytes)?;
    if text
        .lines()
        .any(|line| line.trim_start_matches("export ").starts_with("ETCD_") && line.contains('='))
    {
        return Err(
            "contains NAME=VALUE lines, not YAML: pass them as environment variables".to_owned(),
        );
    }
    let (root, has_more) = yaml::parse(&text).map_err(|error| syntax_error(&text, &error))?;
    let mut values = Values::default();
    if has_more {
        values
            .warnings
            .push("only the first YAML document is read; the others are ignored".to_owned());
    }
    if root == Node::Null {
        values.warnings.push("the file has no options".to_owned());
    }
    read_section(&mut values, "", &root)?;
    Ok(values)
}

/// The options at the top of a file for any release of etcd or Ballast, without judging them. The
/// items of a list are joined by commas, and a section has the names of its options.
pub(crate) fn top_level_options(text: &str) -> Result<BTreeMap<String, String>, String> {
    fn flattened(node: &Node) -> String {
        let parts: Vec<_> = match node {
            Node::Null => Vec::new(),
            Node::Scalar(text) => vec![text.clone()],
            Node::List(items) => items.iter().map(flattened).collect(),
            Node::Map(entries) => entries.iter().map(|(name, _)| name.clone()).collect(),
        };
        parts.join(",")
    }

    let (root, _) = yaml::parse(text).map_err(|error| syntax_error(text, &error))?;
    let entries = root
        .entries()
        .ok_or("not a mapping of option names to values")?;
    let option = |(name, value): (&str, &Node)| (name.to_ascii_lowercase(), flattened(value));
    Ok(entries.into_iter().map(option).collect())
}

/// The parser's message, plus the likely cause if that is an invisible character.
fn syntax_error(text: &str, error: &yaml_serde::Error) -> String {
    let stopped_at = error.location().map_or(0, |at| at.line());
    let suspects = text
        .lines()
        .zip(1..=stopped_at)
        .filter_map(|(line, number)| {
            let line = line.split('#').next()?.trim_start_matches(' ');
            if line.starts_with('\t') {
                Some(format!("; line {number} is indented with a tab"))
            } else if line.contains('\u{a0}') {
                Some(format!("; line {number} has a no-break space"))
            } else {
                None
            }
        });
    format!("{error}{}", suspects.last().unwrap_or_default())
}

/// `section` is the prefix of the option names, such as `socket-options.`; empty at the top level.
fn read_section(values: &mut Values, section: &str, node: &Node) -> Result<(), String> {
    let entries = node
        .entries()
        .ok_or("not a mapping of option names to values")?;
    let mut options = BTreeMap::new();
    for (name, value) in entries {
        // Text copied from a web page may be indented with no-break spaces. YAML reads them as part
        // of the name, which would silently move the option out of its section.
        if name.contains('\u{a0}') {
            return Err(format!("{name:?} has a no-break space; use plain spaces"));
        }
        // Go matches field names case-insensitively.
        let name = name.to_ascii_lowercase();
        if options
            .insert(name.clone(), value)
            .is_some_and(|earlier| earlier != value)
        {
            values.warnings.push(format!(
                "option \"{section}{name}\" is given twice; using the last value"
            ));
        }
    }
    for (name, value) in options {
        if SECTIONS.contains(&format!("{section}{name}").as_str()) {
            read_section(values, &format!("{section}{name}."), value)
                .map_err(|why| format!("{name}: {why}"))?;
        } else if let Some(flag) = flag_of(section, &name) {
            set(values, flag, value)?;
        } else if let Some(retired) = Retired::find(&name).filter(|_| section.is_empty()) {
            set_retired(values, retired, value);
        } else {
            let hint = hint(section, &name).unwrap_or_default();
            values.warnings.push(format!(
                "unknown option \"{section}{name}\" is ignored{hint}"
            ));
        }
    }
    Ok(())
}

fn flag_of(section: &str, name: &str) -> Option<&'static Flag> {
    let prefix = match (section, name) {
        ("", _) => "",
        ("client-transport-security.", "allowed-cn") => return Some(CLIENT_ALLOWED_CN),
        ("client-transport-security.", "allowed-hostname") => "client-cert-",
        ("client-transport-security.", "crl-file") => "client-",
        // The section has the same remaining options as the peer section.
        ("client-transport-security.", _) => flags::find(&format!("peer-{name}")).map(|_| "")?,
        ("peer-transport-security.", "allowed-cn" | "allowed-hostname") => "peer-cert-",
        ("peer-transport-security.", _) => "peer-",
        ("socket-options.", _) => "socket-",
        _ => "discovery-",
    };
    flags::find(&format!("{prefix}{name}"))
}

/// Suggests a replacement for an unknown option.
fn hint(section: &str, name: &str) -> Option<String> {
    let name = name.replace('_', "-");
    let name = name
        .trim_start_matches('-')
        .trim_start_matches("experimental-");
    let instead = match name {
        "initial-corrupt-check" => "feature-gates: InitialCorruptCheck=true",
        "compact-hash-check-enabled" => "feature-gates: CompactHashCheck=true",
        "ca-file" => "trusted-ca-file",
        _ => flag_of(section, name).map(|_| name)?,
    };
    Some(format!("; write \"{instead}\""))
}

/// Notes an option of an older etcd release. Whatever its value is, the file stays readable.
fn set_retired(values: &mut Values, retired: &'static Retired, node: &Node) {
    let value = match node {
        Node::Null => return,
        Node::Scalar(typed) if typed.is_empty() => return,
        Node::Scalar(typed) => Ok(as_flag_text(retired.form(), typed)),
        Node::List(_) | Node::Map(_) => Err("the value is not a scalar".to_owned()),
    };
    values.retired.push(Setting {
        retired,
        source: Source::File,
        value,
    });
}

fn set(values: &mut Values, flag: &'static Flag, node: &Node) -> Result<(), String> {
    let name = flag.name;
    let scalar = |node: &Node| match node {
        Node::Scalar(typed) if typed.contains(char::REPLACEMENT_CHARACTER) => {
            Err(format!("{name}: the value is not valid UTF-8"))
        }
        Node::Scalar(typed) => Ok(as_flag_text(flag.form, typed)),
        _ => Err(format!("{name}: expected a scalar or a list of scalars")),
    };
    let items = match node {
        Node::Null => return Ok(()),
        Node::List(items) => {
            let filled = items.iter().filter(|item| **item != Node::Null);
            filled.map(scalar).collect::<Result<_, _>>()?
        }
        _ => vec![scalar(node)?],
    };
    let text = items.join(",");
    match (flag, text.as_str()) {
        (_, "") if !EMPTY_IS_A_VALUE.contains(&flag) => return Ok(()),
        (flags::SELF_SIGNED_CERT_VALIDITY, "0") => return Ok(()),
        _ => {}
    }
    // Tolerate a choice from an older etcd, such as `discovery-fallback: proxy`.
    if let (Effect::Ignored, Form::Choice(choices)) = (flag.effect, flag.form)
        && !choices.contains(&text.as_str())
    {
        values
            .warnings
            .push(format!("option \"{name}: {text}\" is ignored"));
        return Ok(());
    }

    // Nobody means less than a millisecond by `corrupt-check-time: 60`.
    if let (Form::Duration, Node::Scalar(typed)) = (flag.form, node)
        && let Some(number @ 1..1_000_000) = whole_number(typed)
    {
        let why = format!("{number} is read as nanoseconds; write a unit, as in {number}s");
        values.doubt(flag, &why);
    }

    match node {
        Node::List(_) => values.set_list(flag, items),
        _ => values.set(flag, &text),
    }
}

/// Converts YAML 1.1 booleans and numbers to flag syntax. A number for a duration is in
/// nanoseconds.
fn as_flag_text(form: Form, typed: &str) -> String {
    let rewritten = match form {
        Form::Bool => match typed.to_ascii_lowercase().as_str() {
            "y" | "yes" | "on" => Some("true".to_owned()),
            "n" | "no" | "off" => Some("false".to_owned()),
            _ => None,
        },
        Form::Uint | Form::Uint32 | Form::AutoUint | Form::Int => {
            whole_number(typed).map(|number| number.to_string())
        }
        Form::Duration => whole_number(typed).map(|number| format!("{number}ns")),
        _ => None,
    };
    rewritten.unwrap_or_else(|| typed.to_owned())
}

#[cfg(test)]
mod tests;
