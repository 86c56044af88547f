//! Reads a line of the kernel's files that have a name on each, such as `/proc/self/status`.

/// The first word after `name`, which ends in its colon. A unit may follow in the file.
pub fn word<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()
}

/// That word as a decimal number.
pub fn number(text: &str, name: &str) -> Option<u64> {
    word(text, name)?.parse().ok()
}
