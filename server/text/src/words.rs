//! Counts things in words, and makes sense of words that a person has typed.

use std::fmt::Display;

/// `1 key` or `2 keys`. The noun must have a regular plural.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// A value without the blanks and quotes that a shell would have removed.
pub fn unquoted(text: &str) -> &str {
    text.trim().trim_matches(['"', '\'']).trim()
}

/// The name that `typed` most likely stands for, if any is close enough.
pub fn closest<'a>(typed: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase();
    let slips = |name: &&str| strsim::osa_distance(&typed, name);
    let is_close = |name: &&str| {
        let is_shortened = typed.len() >= 3 && name.starts_with(&typed);
        is_shortened || slips(name) <= (name.len() / 3).min(3)
    };
    names.into_iter().filter(is_close).min_by_key(slips)
}
