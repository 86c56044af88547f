//! Turns the settings of older etcd releases, such as `--experimental-*`, into today's.
//!
//! Promises: each such setting causes one warning or one error. Only a flag can cause an error.
//! etcd 3.7 ignores these variables and options, so they linger in configurations that work: one
//! that cannot be used is left out with a warning.
//!
//! Not here: which flags these are (`config/retired_flags.rs`), and reading them
//! (`config/sources.rs`, `config/file`).
//!
//! etcd 3.6: Validate and `SetFeatureGatesFromExperimentalFlags` in server/embed/config.go.

use std::time::Duration;

use ballast_text::duration;

use super::flags::{self, FEATURE_GATES, Form};
use super::gates;
use super::retired_flags::{Fate, RETIRED, Setting, Source};
use super::syntax::parse_bool;
use super::values::{self, Values};

/// Returns the values with each retired setting moved to its successor. `validate` tells whether
/// values make a configuration.
pub(super) fn resolve(
    given: &Values,
    validate: impl Fn(&Values) -> Result<(), String>,
) -> Result<Values, String> {
    let mut values = given.clone();
    let mut settings = std::mem::take(&mut values.retired);

    // Flags go first, so that a variable yields to the flag of the same name.
    settings.sort_by_key(|setting| {
        let row = RETIRED.iter().position(|row| row == setting.retired);
        (setting.source != Source::Flag, row)
    });

    for setting in settings {
        let subject = setting.subject();
        if setting.source == Source::Flag {
            let remark = setting.apply(&mut values);
            let remark = remark.map_err(|why| format!("cannot use {subject}: {why}"))?;
            values.warnings.push(format!("{subject} {remark}"));
            continue;
        }

        // A value of the right form may still be out of range, or contradict another setting.
        let mut trial = values.clone();
        let outcome = setting.apply(&mut trial);
        let remark = match outcome.and_then(|remark| validate(&trial).map(|()| remark)) {
            Ok(remark) => {
                values = trial;
                remark
            }
            Err(why) => format!("is ignored: {why}"),
        };
        values.warnings.push(format!("{subject} {remark}"));
    }
    Ok(values)
}

impl Setting {
    /// Names the setting as it was written.
    fn subject(&self) -> String {
        let name = self.retired.name;
        match self.source {
            Source::Flag => format!("--{name}"),
            Source::Variable => format!("environment variable {}", flags::env_name(name)),
            Source::File => format!("option \"{name}\""),
        }
    }

    /// Sets the successor, and returns what the warning says about the setting.
    fn apply(&self, values: &mut Values) -> Result<String, String> {
        let value = self.checked_value()?;
        let instead = match self.retired.fate {
            Fate::Renamed(successor) => {
                if values.is_given(successor) {
                    return Err(format!("its successor --{} is set too", successor.name));
                }
                values.set(successor, value)?;
                if self.source != Source::Flag {
                    values.inherited.push(successor);
                }
                self.spell(successor.name)
            }
            Fate::Gate(gate) => {
                let others = values.text(FEATURE_GATES).to_owned();
                if gates::is_named(&others, gate) {
                    let name = gate.name;
                    return Err(format!(
                        "its successor, the feature gate {name}, is set too"
                    ));
                }
                let entry = format!("{}={value}", gate.name);
                values.set(FEATURE_GATES, &format!("{others},{entry}"))?;
                format!("{entry} in {}", self.spell(FEATURE_GATES.name))
            }
            Fate::Gone { off, cause, .. } if !off.contains(&value) => return Err(cause.to_owned()),
            Fate::Gone { cause, .. } | Fate::Tuned { cause, .. } => {
                return Ok(format!("is ignored: {cause}"));
            }
        };
        Ok(format!("is deprecated; use {instead}"))
    }

    /// The value if it has the flag's form, with a boolean as `true` or `false`.
    fn checked_value(&self) -> Result<&str, String> {
        let form = self.retired.form();
        let checked = self
            .value
            .as_deref()
            .map_err(String::clone)
            .and_then(|value| {
                values::check_form(form, value)
                    .map(|()| value)
                    .map_err(|why| format!("invalid value {value:?}: {why}"))
            });
        let value = checked.map_err(|why| match self.retired.successor() {
            Some(successor) => format!("{why}; its successor is {successor}"),
            None => why,
        })?;

        // `experimental-corrupt-check-time: 60` would keep a member busy with checks.
        let is_tiny = |time: Duration| !time.is_zero() && time < Duration::from_millis(1);
        if self.source != Source::Flag
            && form == Form::Duration
            && duration::parse(value).is_ok_and(is_tiny)
        {
            return Err(format!(
                "{value} is less than a millisecond; write a unit, such as 60s"
            ));
        }

        Ok(match (form, parse_bool(value)) {
            (Form::Bool, Some(true)) => "true",
            (Form::Bool, Some(false)) => "false",
            _ => value,
        })
    }

    /// Writes the name of another flag as it would stand in this setting's place.
    fn spell(&self, name: &str) -> String {
        match self.source {
            Source::Flag => format!("--{name}"),
            Source::Variable => flags::env_name(name),
            Source::File => format!("\"{name}\""),
        }
    }
}

#[cfg(test)]
mod tests;
