//! Rewrites a whole number with a fraction or an exponent, such as `3.0e1`, as an integer.
//!
//! Go's protojson reads these digit by digit. serde_json would round them to 53 bits, which turns
//! one lease's ID into another's. No request has a floating-point field.

use std::borrow::Cow;

/// The digits of the largest 64-bit integer.
const DIGITS_MAX: usize = 20;

/// Rewrites the numbers of a valid JSON text, but not its strings.
pub(super) fn as_integers(json: &[u8]) -> Cow<'_, [u8]> {
    let (mut out, mut copied, mut at) = (Vec::new(), 0, 0);
    while let Some(byte) = json.get(at) {
        let start = at;
        at += 1;
        match byte {
            b'"' => {
                while let Some(byte) = json.get(at) {
                    at += if *byte == b'\\' { 2 } else { 1 };
                    if *byte == b'"' {
                        break;
                    }
                }
            }
            b'-' | b'0'..=b'9' => {
                let is_part = |byte: &&u8| byte.is_ascii_digit() || b".eE+-".contains(byte);
                at += json[at..].iter().take_while(is_part).count();
                if let Some(digits) = str::from_utf8(&json[start..at]).ok().and_then(integer) {
                    out.extend_from_slice(&json[copied..start]);
                    out.extend_from_slice(digits.as_bytes());
                    copied = at;
                }
            }
            _ => {}
        }
    }
    if copied == 0 {
        return Cow::Borrowed(json);
    }
    out.extend_from_slice(&json[copied..]);
    Cow::Owned(out)
}

/// None unless `number` has a fraction or an exponent, and is whole.
pub(super) fn integer(number: &str) -> Option<String> {
    if !number.contains(['.', 'e', 'E']) {
        return None;
    }
    let (sign, number) = number.split_at(number.starts_with('-').into());
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let all = [whole, fraction].concat();
    let digits = all.trim_end_matches('0');
    if digits.is_empty() {
        return Some("0".to_owned());
    }
    let zeros = usize::try_from(exponent + whole.len() as i64 - digits.len() as i64).ok()?;
    let digits = digits.trim_start_matches('0');
    (digits.len() + zeros <= DIGITS_MAX).then(|| [sign, digits, &"0".repeat(zeros)].concat())
}
