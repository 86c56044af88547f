//! Escapes control characters, so that text from a client or a bucket cannot control a terminal.

/// Writes each control character as `\u00XX`. One line of JSON keeps its meaning: serde_json leaves
/// U+007F to U+009F as they are, and only within strings.
pub fn escape_controls(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Applies [`escape_controls`] to each line, and keeps the line feeds.
pub fn escape_lines(text: &str) -> String {
    let lines = text.split('\n').map(|line| escape_controls(line.into()));
    lines.collect::<Vec<_>>().join("\n")
}

/// Quotes text, if a shell would not take it as one word of a command that we advise.
pub fn shell_word(text: &str) -> String {
    // Only a NUL cannot be quoted, and no path or argument has one.
    shlex::try_quote(text).map_or_else(|_| text.to_owned(), Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "\u{e9}\"\u{1b}[J\u{9b}\r\n";
        let line = "\u{e9}\"\\u001b[J\\u009b\\u000d";
        assert_eq!(escape_controls(text.into()), format!("{line}\\u000a"));
        assert_eq!(escape_lines(text), format!("{line}\n"));
    }
}
