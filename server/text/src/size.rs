//! Parses the sizes of all flags, variables and configuration files.
//!
//! Not here: the quantities in Kubernetes' objects, whose grammar is Kubernetes' own.

use bytesize::ByteSize;

use crate::unquoted;

/// The bytes in `1048576`, `1e9`, `100MiB`, `1.5Gi` or `100 MB`, rounded down.
pub fn parse(text: &str) -> Result<u64, String> {
    bytes(unquoted(text))
        .ok_or_else(|| format!("{text:?} is not a size such as 512MiB, 8Gi, 2GB or 1048576"))
}

fn bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = &text[number.len()..];
    // Docker and Java take these for powers of 1024, and Kubernetes takes `m` for a thousandth.
    if matches!(unit, "m" | "g" | "t" | "p" | "e") {
        return None;
    }

    // The library takes only plain decimals, but YAML has `1_000`, and Helm writes `8.5e+09`.
    let mut number = number.trim_end().trim_prefix('+').replace('_', "");
    if number.contains(['e', 'E']) {
        number = number.parse::<f64>().ok()?.to_string();
    }

    let ByteSize(bytes) = format!("{number}{unit}").parse().ok()?;
    let has_overflowed = bytes == u64::MAX && text.parse() != Ok(bytes);
    (!has_overflowed).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_exact_or_refused_with_a_right_form() {
        for (text, bytes) in [
            ("18446744073709551615", u64::MAX),
            ("8.589934592e+09", 8 << 30),
            ("'.5 gib'\r", 1 << 29),
            ("+1_000K", 1_000_000),
            ("1.1GiB", 1_181_116_006),
            ("1.5e3 kB", 1_500_000),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for text in [
            "", "GiB", "-1Mi", "512m", "1,5G", "1.2.3G", "1e", "1e99", "1G1M", "5s", "99999Pi",
        ] {
            assert!(parse(text).unwrap_err().contains("512MiB"), "{text}");
        }
    }
}
