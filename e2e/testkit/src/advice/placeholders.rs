//! Puts examples in place of a command's placeholders: `{name}`, `$name`, `NAME` and `name...`.

/// The flags whose values have a syntax. Any other placeholder becomes a plain word.
const EXAMPLES: [(&str, &str); 6] = [
    ("--above", "7"),
    ("--at", "10m-ago"),
    ("--bump-revision", "7"),
    ("--endpoints", "https://store.example:2379"),
    ("--source-cluster-id", "8e9e05c52164694d"),
    ("--timeline", "20270105T140200.000Z-6b3cea58000001"),
];

pub(super) fn fill<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut filled: Vec<String> = Vec::new();
    for word in words {
        let previous = filled.last().map_or("", String::as_str);
        let word = match word.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") => {
                format!("{flag}={}", value_of(flag, value))
            }
            _ => value_of(previous, word).to_owned(),
        };
        filled.push(word);
    }
    filled
}

fn value_of<'a>(flag: &str, value: &'a str) -> &'a str {
    let is_capitals = value.starts_with(char::is_uppercase) && value == value.to_uppercase();
    let is_placeholder = is_capitals || value.contains(['{', '$']) || value.ends_with("...");
    if !is_placeholder {
        return value;
    }

    // A placeholder that is glued to a flag stands for further flags.
    if value.starts_with("--") {
        return value.split('{').next().unwrap_or(value);
    }

    let example = EXAMPLES.iter().find(|(known, _)| *known == flag);
    example.map_or("example", |(_, example)| example)
}
