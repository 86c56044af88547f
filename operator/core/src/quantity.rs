//! Parses Kubernetes quantities and Go durations, and formats byte sizes.

use ballast_text::duration;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use unit_prefix::NumberPrefix;

/// A malformed or negative quantity.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0:?} is not a valid size")]
pub struct QuantityError(pub String);

/// A quantity such as `1.5Gi` or `1e9` in bytes, rounded up and capped as in Kubernetes.
pub fn bytes(quantity: &Quantity) -> Result<i64, QuantityError> {
    scaled(&quantity.0, 0).ok_or_else(|| QuantityError(quantity.0.clone()))
}

/// A quantity in thousandths, the unit in which both CPU and memory can be compared.
pub fn millis(quantity: &Quantity) -> Option<i64> {
    scaled(&quantity.0, 3)
}

/// The quantity times ten to the power of `shift`.
fn scaled(text: &str, shift: i32) -> Option<i64> {
    let text = text.trim();
    let (number, suffix) = split_number(text.trim_prefix('+'));
    let (twos, tens): (u32, i32) = match suffix {
        "n" => (0, -9),
        "u" => (0, -6),
        "m" => (0, -3),
        "" => (0, 0),
        "k" => (0, 3),
        "M" => (0, 6),
        "G" => (0, 9),
        "T" => (0, 12),
        "P" => (0, 15),
        "E" => (0, 18),
        "Ki" => (10, 0),
        "Mi" => (20, 0),
        "Gi" => (30, 0),
        "Ti" => (40, 0),
        "Pi" => (50, 0),
        "Ei" => (60, 0),
        exponent => (0, exponent.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let value = digits.checked_mul(1 << twos)?;
    let tens = tens.saturating_add(shift - i32::try_from(fraction.len()).ok()?);
    let power = 10_u128.saturating_pow(tens.unsigned_abs());
    let total = if tens < 0 {
        value.div_ceil(power)
    } else {
        value.saturating_mul(power)
    };
    Some(i64::try_from(total).unwrap_or(i64::MAX))
}

/// The whole seconds of a Go duration such as `90s` or `1.5h`, unless it is negative.
pub fn seconds(text: &str) -> Option<i64> {
    let duration = duration::strict(text).filter(|_| !text.starts_with('-'))?;
    Some(duration.as_secs() as i64)
}

fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    text.split_at(end.unwrap_or(text.len()))
}

/// Bytes as a quantity, in the largest binary unit that divides them.
pub fn exact(bytes: i64) -> Quantity {
    let mut units = [(30, "Gi"), (20, "Mi")].into_iter();
    let (shift, unit) = (units.find(|(shift, _)| bytes % (1 << shift) == 0)).unwrap_or((0, ""));
    Quantity(format!("{}{unit}", bytes >> shift))
}

/// Bytes with a binary unit and one decimal, rounded down: `41.3 MiB`.
pub fn human(bytes: i64) -> String {
    let NumberPrefix::Prefixed(prefix, value) = NumberPrefix::binary(bytes as f64) else {
        return format!("{bytes} B");
    };
    format!("{:.1} {prefix}B", (value * 10.0).floor() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_kubernetes_reads_them() {
        for (text, want) in [
            ("0", Some(0)),
            ("1024", Some(1024)),
            ("2Gi", Some(2 << 30)),
            ("1.5Gi", Some(3 << 29)),
            ("100M", Some(100_000_000)),
            ("0.3", Some(1)),
            ("9000Pi", Some(i64::MAX)),
            ("1500m", Some(2)),
            (".5Gi", Some(1 << 29)),
            ("+1.Gi", Some(1 << 30)),
            ("1e9", Some(1_000_000_000)),
            ("1.5E3", Some(1500)),
            ("1E", Some(1_000_000_000_000_000_000)),
            ("-1", None),
            ("8GB", None),
            ("8 Gi", None),
            ("1.2.3", None),
            ("", None),
        ] {
            assert_eq!(bytes(&Quantity(text.into())).ok(), want, "{text}");
        }
    }

    #[test]
    fn durations_are_read_as_go_reads_them() {
        for (text, want) in [
            ("1h30m", Some(5400)),
            ("1.5h", Some(5400)),
            ("90500ms", Some(90)),
            ("10", None),
            ("1d", None),
            ("-1h", None),
            ("1h-5m", None),
            ("99999999999999s", None),
            ("", None),
        ] {
            assert_eq!(seconds(text), want, "{text}");
        }
    }

    #[test]
    fn sizes_are_formatted_in_binary_units() {
        assert_eq!(human(512), "512 B");
        assert_eq!(human(1536), "1.5 KiB");
        assert_eq!(human(200 << 20), "200.0 MiB");
        assert_eq!(human((1 << 30) - 1), "1023.9 MiB");
        assert_eq!(human(8 << 30), "8.0 GiB");
    }
}
