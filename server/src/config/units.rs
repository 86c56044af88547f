//! Rewrites a size or a duration, as a person types it, to the form in which etcd takes it.
//!
//! Promises: a value that etcd takes stays as it is, and a bare number keeps the unit of its flag.
//!
//! Not here: the grammar itself, which the tools and the plugin share (`ballast_text`).

use std::time::Duration;

use ballast_text::{duration, path, size, unquoted};

use super::flags::{AUTO, Form};
use super::syntax::{parse_int, parse_uint, whole_number};

/// Returns a value of any other form unchanged, and unchecked.
pub(crate) fn in_etcd_form(form: Form, value: &str) -> Result<String, String> {
    let typed = unquoted(value);
    let bytes = || size::parse(typed).ok();
    let (rewritten, expected) = match form {
        Form::Duration if duration::strict(value).is_none() => {
            return duration::parse(value).map(in_go_syntax);
        }
        Form::AutoBytes if typed == AUTO => return Ok(AUTO.to_owned()),
        Form::AutoBytes => (
            number_or(typed, bytes()),
            "auto, a number of bytes, or a size such as 512MiB or 2GB",
        ),
        Form::Bytes => (
            number_or(typed, bytes()),
            "a number of bytes, or a size such as 4MiB or 2MB",
        ),
        Form::SignedBytes => (
            number_or(typed, bytes())
                .filter(|number| parse_int(number).is_some())
                .or_else(|| whole_number(typed).map(|negative| negative.to_string())),
            "a number of bytes, or a size such as 8GiB or 2GB",
        ),
        Form::Mebibytes => (
            number_or(typed, bytes().map(|bytes| bytes.div_ceil(1 << 20))),
            "a number of MiB, or a size such as 512MiB or 2GB",
        ),
        Form::Millis => (
            number_or(typed, whole_units(typed, Duration::from_millis(1))),
            "whole milliseconds, as a number or as a duration such as 500ms or 5s",
        ),
        Form::Seconds => (
            number_or(typed, whole_units(typed, Duration::from_secs(1))),
            "whole seconds, as a number or as a duration such as 90s or 5m",
        ),
        _ => return Ok(value.to_owned()),
    };
    rewritten.ok_or_else(|| format!("parse error: write {expected}"))
}

/// A bare number that is not negative, or else `converted` if the text ends in a unit.
fn number_or(typed: &str, converted: Option<u64>) -> Option<String> {
    if parse_uint(typed).is_some() {
        return Some(typed.to_owned());
    }
    let number = match whole_number(typed) {
        Some(number) => u64::try_from(number).ok(),
        None => converted.filter(|_| typed.ends_with(char::is_alphabetic)),
    };
    number.map(|number| number.to_string())
}

/// Nothing is rounded, because a 0 would switch some flags to their default.
fn whole_units(typed: &str, unit: Duration) -> Option<u64> {
    let nanos = duration::parse(typed).ok()?.as_nanos();
    let is_exact = nanos.is_multiple_of(unit.as_nanos()) && !typed.starts_with('-');
    is_exact.then(|| (nanos / unit.as_nanos()) as u64)
}

fn in_go_syntax(duration: Duration) -> String {
    match duration.subsec_nanos() {
        0 => format!("{}s", duration.as_secs()),
        _ => format!("{}ns", duration.as_nanos()),
    }
}

/// Says why a value in etcd's form may not mean what its author thinks.
pub(super) fn doubt(form: Form, value: &str) -> Option<String> {
    match form {
        Form::Path => path::doubt(value),
        Form::Duration if value.starts_with('-') => Some(format!("{value} is read as 0")),
        Form::Bytes
        | Form::AutoBytes
        | Form::SignedBytes
        | Form::Mebibytes
        | Form::Millis
        | Form::Seconds => {
            let (read, decimal) = (parse_uint(value)?, value.parse::<u64>().ok()?);
            (read != decimal)
                .then(|| format!("{value} is read as {read}, because a leading 0 means octal"))
        }
        _ => None,
    }
}
