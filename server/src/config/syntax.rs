//! Parses booleans, integers and durations in Go's syntax, as etcd's flags take them.

use std::time::Duration;

/// Go's `strconv.ParseBool`.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Go's notation: `10`, `0x10`, `0o10` or `010`, `0b10`, and `1_000`.
pub(super) fn parse_uint(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = match lower.strip_prefix('0') {
        None if text.starts_with('_') => return None,
        None | Some("") => (text, 10),
        Some(rest) => match rest.split_at_checked(1)? {
            ("x", digits) => (digits, 16),
            ("o", digits) => (digits, 8),
            ("b", digits) => (digits, 2),
            _ => (rest, 8),
        },
    };
    let digits = digits.strip_prefix('_').unwrap_or(digits);
    if digits.starts_with(['+', '_']) || digits.ends_with('_') || digits.contains("__") {
        return None;
    }
    u64::from_str_radix(&digits.replace('_', ""), radix).ok()
}

pub(super) fn parse_int(text: &str) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let number = i128::from(parse_uint(digits)?);
    i64::try_from(if negative { -number } else { number }).ok()
}

/// Go's notation: `1h30m`, `100ms`, `0`. A negative duration counts as 0.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    match text.strip_prefix('-') {
        Some(rest) => parse_unsigned_duration(rest).map(|_| Duration::ZERO),
        None => parse_unsigned_duration(text.strip_prefix('+').unwrap_or(text)),
    }
}

fn parse_unsigned_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut seconds = 0.0f64;
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let unit_len = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        let unit = match &rest[..unit_len] {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        rest = &rest[unit_len..];
        seconds += number * unit;
    }
    // Go's limit is 292 years. A much longer duration would overflow when added to an instant.
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|time| i64::try_from(time.as_nanos()).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_use_go_syntax() {
        for (text, expected) in [
            ("0", Some(0)),
            ("17", Some(17)),
            ("1_000", Some(1000)),
            ("_1", None),
            ("0x1F", Some(31)),
            ("010", Some(8)),
            ("0o10", Some(8)),
            ("0b101", Some(5)),
            ("0x1_0", Some(16)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("", None),
            ("+1", None),
            ("-1", None),
            ("08", None),
            ("0x", None),
            ("0x_", None),
        ] {
            assert_eq!(parse_uint(text), expected, "{text}");
        }
        for (text, expected) in [
            ("-5", Some(-5)),
            ("+5", Some(5)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("--5", None),
        ] {
            assert_eq!(parse_int(text), expected, "{text}");
        }
    }

    #[test]
    fn durations_use_go_syntax() {
        for (text, expected) in [
            ("0", Some(Duration::ZERO)),
            ("0s", Some(Duration::ZERO)),
            ("100ms", Some(Duration::from_millis(100))),
            ("1h30m", Some(Duration::from_mins(90))),
            ("1.5s", Some(Duration::from_millis(1500))),
            ("5", None),
            ("", None),
            ("5x", None),
            ("+1s", Some(Duration::from_secs(1))),
            ("-1s", Some(Duration::ZERO)),
            ("9999999h", None),
        ] {
            assert_eq!(parse_duration(text), expected, "{text}");
        }
    }
}
