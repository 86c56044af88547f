//! Parses `--prefix-quota`, and finds the quotas that apply to a key.
//!
//!     /registry/events/=500Mi,/*/=2Gi      `*` is one segment, and gives each its own quota
//!
//! Not here: enforcing them (`request/admission/prefix_quota.rs`).

use ballast_text::size;

/// Every write is compared with each rule.
const RULES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixQuota {
    pub pattern: String,
    pub bytes: u64,
}

impl PrefixQuota {
    /// The start of `key` that the pattern matches.
    fn prefix_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let mut rest = key;
        for (number, literal) in self.pattern.split('*').enumerate() {
            if number > 0 {
                rest = &rest[rest.iter().position(|byte| *byte == b'/')?..];
            }
            rest = rest.strip_prefix(literal.as_bytes())?;
        }
        Some(&key[..key.len() - rest.len()])
    }
}

/// The prefixes of `key` that have a quota, each with its rule. Of several rules for one prefix,
/// the first in the order of [`parse`] applies.
pub(crate) fn applying<'r, 'k>(
    rules: &'r [PrefixQuota],
    key: &'k [u8],
) -> Vec<(&'k [u8], &'r PrefixQuota)> {
    let mut found: Vec<(&[u8], _)> = Vec::new();
    for rule in rules {
        if let Some(prefix) = rule.prefix_of(key)
            && found.iter().all(|(known, _)| known.len() != prefix.len())
        {
            found.push((prefix, rule));
        }
    }
    found
}

/// Returns the rules with the fewest `*` first, and of those the smallest quota.
pub(crate) fn parse(text: &str) -> Result<Vec<PrefixQuota>, String> {
    let mut rules: Vec<PrefixQuota> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let rule = parse_rule(part)?;
        if rules.iter().any(|known| known.pattern == rule.pattern) {
            return Err(format!("the prefix \"{}\" has two quotas", rule.pattern));
        }
        rules.push(rule);
        if rules.len() > RULES_MAX {
            return Err(format!(
                "there are over {RULES_MAX} quotas; use * for a segment"
            ));
        }
    }
    rules.sort_by_key(|rule| (rule.pattern.matches('*').count(), rule.bytes));
    Ok(rules)
}

/// Names each prefix that seems to have swallowed a comment or the syntax of a list. Keys may have
/// any bytes, so such a prefix is valid all the same.
pub(super) fn doubts(text: &str) -> Vec<String> {
    let doubt = |PrefixQuota { pattern, .. }| {
        let is_doubtful = pattern.starts_with(['#', ';', '-', '[', '{', '\\', '\u{feff}'])
            || pattern.contains(char::is_whitespace);
        is_doubtful.then(|| {
            format!(
                "all of {pattern:?} is read as one prefix, so its quota may apply to no key; write \
                 only PREFIX=SIZE between the commas, without comments or dashes"
            )
        })
    };
    parse(text)
        .into_iter()
        .flatten()
        .filter_map(doubt)
        .collect()
}

fn parse_rule(text: &str) -> Result<PrefixQuota, String> {
    let parts = text.rsplit_once('=').map(|(a, b)| (a.trim(), b.trim()));
    let Some((pattern, size)) = parts.filter(|(pattern, _)| !pattern.is_empty()) else {
        return Err(format!(
            "\"{text}\" is not PREFIX=SIZE, such as /registry/events/=500Mi"
        ));
    };
    // No key would match, and so the quota would silently do nothing.
    if pattern.starts_with(['"', '\'']) || pattern.contains('=') {
        return Err(format!(
            "\"{text}\" has quotes or = in its prefix, or lacks a comma"
        ));
    }
    let segments = pattern.split_inclusive('/');
    if segments.filter(|it| *it != "*/").any(|it| it.contains('*')) {
        return Err(format!(
            "in \"{pattern}\", * must be a whole segment that ends in /"
        ));
    }
    let bytes = size::parse(size).ok().filter(|bytes| *bytes > 0);
    Ok(PrefixQuota {
        pattern: pattern.to_owned(),
        bytes: bytes.ok_or_else(|| format!("\"{size}\" is not a size such as 500Mi or 2G"))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_every_prefix_that_matches_and_for_each_the_most_exact_rule() {
        let rules = parse("/*/=1Ki, /big/=1.5Ki,/*/events/ = 9,/big/ev=7,").unwrap();
        let quotas = |key: &'static str| -> Vec<_> {
            let found = applying(&rules, key.as_bytes()).into_iter();
            found
                .map(|(prefix, rule)| (str::from_utf8(prefix).unwrap(), rule.bytes))
                .collect()
        };
        assert_eq!(quotas("/a/pods/x"), [("/a/", 1024)]);
        assert_eq!(quotas("/a/events/x"), [("/a/events/", 9), ("/a/", 1024)]);
        assert_eq!(quotas("/big/event"), [("/big/ev", 7), ("/big/", 1536)]);
        assert_eq!(quotas("/a"), []);
        assert_eq!(quotas("compact_rev_key"), []);
    }

    #[test]
    fn a_malformed_quota_is_refused_with_its_cause() {
        let many: Vec<_> = (0..=RULES_MAX).map(|n| format!("/{n}/=1")).collect();
        for (text, cause) in [
            ("/a/", "is not PREFIX=SIZE"),
            ("=1Mi", "is not PREFIX=SIZE"),
            ("/a/=", "is not a size"),
            ("/a/=0", "is not a size"),
            ("/a/=500m", "is not a size"),
            ("/a/=1.2.3Gi", "is not a size"),
            ("/a/*=1Mi", "whole segment"),
            ("/a*/=1Mi", "whole segment"),
            ("/a/=1Mi,/a/=2Mi", "two quotas"),
            ("'/a/'=1Mi", "has quotes"),
            ("/a/=1Mi /b/=1Mi", "lacks a comma"),
            (&many.join(","), "over 64"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
