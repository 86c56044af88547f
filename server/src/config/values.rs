//! Holds the value of each flag: checks it when it is set, and returns it typed or as its default.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use ballast_text::{duration, path};

use super::flags::{self, AUTO, DEPRECATED, FORMER_DEFAULTS, Flag, Form};
use super::retired_flags::Setting;
use super::syntax::{parse_bool, parse_int, parse_uint};
use super::units;
use crate::transport::net::url::Url;

const FORM_CHECKED: &str = "the value has the flag's form, and the getter matches that form";

/// Why the process exits instead of starting a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    #[error("help requested")]
    Help,
    #[error("version requested")]
    Version,
    /// An unknown flag, or an invalid value in a flag, variable or file: exit 2.
    #[error("{0}")]
    BadFlag(String),
    /// Well-formed flags that do not make a valid configuration: exit 1.
    #[error("{0}")]
    BadConfig(String),
}

/// The flags that were set, each as a string in the syntax of etcd's command line.
///
/// Values are checked when they are set, so a typed getter panics only if it does not match the
/// flag's [`Form`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Values {
    given: HashMap<&'static str, String>,
    /// Lists from a configuration file, whose items may contain commas.
    lists: HashMap<&'static str, Vec<String>>,
    /// Settings of older etcd releases, until `config/retired` moves them to their successors.
    pub(super) retired: Vec<Setting>,
    /// The flags whose value came from a retired variable or option, and must not stop a start.
    pub(super) inherited: Vec<&'static Flag>,
    /// To be logged once logging works.
    pub warnings: Vec<String>,
    pub from_file: Option<String>,
    /// The command line has `--version`.
    pub(super) asks_for_version: bool,
    /// A tool reads the values, so no listener will be opened with them.
    pub(super) is_for_tool: bool,
}

impl Values {
    pub fn is_given(&self, flag: &Flag) -> bool {
        self.given.contains_key(flag.name)
    }

    /// The given value, or the default.
    pub fn text(&self, flag: &Flag) -> &str {
        self.given
            .get(flag.name)
            .map_or(flag.default, String::as_str)
    }

    /// None for an empty value.
    pub fn path(&self, flag: &Flag) -> Option<PathBuf> {
        let text = self.text(flag);
        (!text.is_empty()).then(|| path::expand(text))
    }

    pub fn bool(&self, flag: &Flag) -> bool {
        parse_bool(self.text(flag)).expect(FORM_CHECKED)
    }

    pub fn u64(&self, flag: &Flag) -> u64 {
        parse_uint(self.text(flag)).expect(FORM_CHECKED)
    }

    pub fn i64(&self, flag: &Flag) -> i64 {
        parse_int(self.text(flag)).expect(FORM_CHECKED)
    }

    pub fn duration(&self, flag: &Flag) -> Duration {
        duration::strict(self.text(flag)).expect(FORM_CHECKED)
    }

    /// None for "auto".
    pub fn bytes(&self, flag: &Flag) -> Option<u64> {
        (self.text(flag) != AUTO).then(|| self.u64(flag))
    }

    /// The value, or the flag's `zero_means` if it is 0 or negative.
    pub fn positive_u64(&self, flag: &Flag) -> u64 {
        let value = match flag.form {
            Form::Int => self.i64(flag).max(0) as u64,
            _ => self.u64(flag),
        };
        match value {
            0 => parse_uint(flag.zero_means).expect(FORM_CHECKED),
            value => value,
        }
    }

    /// The value, or the flag's `zero_means` if it is 0 or negative.
    pub fn positive_duration(&self, flag: &Flag) -> Duration {
        match self.duration(flag) {
            Duration::ZERO => duration::strict(flag.zero_means).expect(FORM_CHECKED),
            value => value,
        }
    }

    /// The items of a file's list, or the parts between commas; empty ones are left out.
    pub fn list(&self, flag: &Flag) -> Vec<String> {
        let parts = || self.text(flag).split(',').map(str::to_owned).collect();
        let mut items = self.lists.get(flag.name).cloned().unwrap_or_else(parts);
        items.retain(|item| !item.is_empty());
        items
    }

    pub(super) fn set_list(
        &mut self,
        flag: &'static Flag,
        items: Vec<String>,
    ) -> Result<(), String> {
        self.set(flag, &items.join(","))?;
        self.lists.insert(flag.name, items);
        Ok(())
    }

    pub(super) fn set(&mut self, flag: &'static Flag, value: &str) -> Result<(), String> {
        if FORMER_DEFAULTS.contains(&(flag, value)) {
            let warning = format!("flag --{}={value} is ignored", flag.name);
            self.warnings.push(warning);
            return Ok(());
        }

        // Normalize the other spellings that etcd's logger accepts.
        let lowercase = value.to_ascii_lowercase();
        let value = match (flag, lowercase.as_str()) {
            (flags::LOG_LEVEL | flags::LOG_FORMAT, "") => flag.default,
            (flags::LOG_LEVEL, "warning") => "warn",
            (flags::LOG_LEVEL, level) => level,
            _ => value,
        };

        let value = check_form(flag.form, value)
            .and_then(|()| units::in_etcd_form(flag.form, value))
            .map_err(|why| format!("invalid value \"{value}\" for flag -{}: {why}", flag.name))?;
        if let Some(why) = units::doubt(flag.form, &value) {
            self.doubt(flag, &why);
        }
        if flag.form == Form::PrefixQuotas {
            for why in super::prefix_quota::doubts(&value) {
                self.doubt(flag, &why);
            }
        }

        let deprecated = DEPRECATED.iter().find(|(old, _)| *old == flag);
        if self.given.insert(flag.name, value).is_none()
            && let Some((_, warning)) = deprecated
        {
            self.warnings.push((*warning).to_owned());
        }
        Ok(())
    }

    pub(super) fn doubt(&mut self, flag: &Flag, why: &str) {
        let warning = format!("a value is ambiguous: --{}: {why}", flag.name);
        // A flag that is repeated is set again with all its earlier values.
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

/// Checks that `value` has the form.
pub(crate) fn check_form(form: Form, value: &str) -> Result<(), String> {
    let require = |is_valid: bool, expected: &str| {
        is_valid
            .then_some(())
            .ok_or_else(|| format!("parse error: write {expected}"))
    };
    let number = parse_uint(value);
    match form {
        Form::Text | Form::Path => Ok(()),
        Form::Bool => require(parse_bool(value).is_some(), "true or false"),
        Form::Uint => require(number.is_some(), "a number such as 0 or 10"),
        Form::AutoUint => require(
            number.is_some() || value == AUTO,
            "auto, or a number such as 1000",
        ),
        Form::Uint32 => require(
            number.is_some_and(|number| u32::try_from(number).is_ok()),
            "a number from 0 to 4294967295",
        ),
        Form::Int => require(parse_int(value).is_some(), "a number such as 0 or 10"),
        Form::Bytes
        | Form::AutoBytes
        | Form::SignedBytes
        | Form::Mebibytes
        | Form::Duration
        | Form::Millis
        | Form::Seconds => units::in_etcd_form(form, value).map(|_| ()),
        Form::Urls => Url::parse_list(value).map(|_| ()),
        Form::Choice(choices) => {
            if choices.contains(&value) {
                Ok(())
            } else {
                Err(format!("must be one of {}", choices.join(", ")))
            }
        }
        Form::Gates => super::gates::parse(value).map(|_| ()),
        Form::ClientShare => super::client_share::parse(value).map(|_| ()),
        Form::PrefixQuotas => super::prefix_quota::parse(value).map(|_| ()),
        Form::AutoDefrag => super::auto_defrag::parse(value).map(|_| ()),
    }
}
