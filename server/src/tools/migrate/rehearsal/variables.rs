//! Reads a file of variables.
//!
//! systemd: src/basic/env-file.c.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

use super::server::assignment;

pub(super) fn is_comment_or_empty(line: &str) -> bool {
    line.is_empty() || line.starts_with(['#', ';'])
}

/// Reads variables as systemd reads an `EnvironmentFile`. Unlike in a shell, a value goes to the
/// end of its line, with blanks and with what looks like a comment, and nothing is expanded.
pub(super) fn variables_in(text: &str) -> BTreeMap<String, String> {
    let text = text.replace("\r\n", "\n");
    let mut letters = text.chars().peekable();

    let mut variables = BTreeMap::new();
    while letters.peek().is_some() {
        let mut name = String::new();
        while let Some(letter) = letters.next_if(|&letter| letter != '\n' && letter != '=') {
            name.push(letter);
        }

        let name = name.trim();
        if is_comment_or_empty(name) {
            letters.find(|&letter| letter == '\n');
        } else if letters.next() == Some('=') {
            let value = read_value(&mut letters);
            if assignment(&format!("{name}=")).is_some() {
                variables.insert(name.to_owned(), value);
            }
        }
    }
    variables
}

/// Reads a value up to the end of its line. Quotes count only before its first plain letter.
fn read_value(letters: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    loop {
        while letters
            .next_if(|&letter| letter == ' ' || letter == '\t')
            .is_some()
        {}
        let Some(quote) = letters.next_if(|&letter| letter == '"' || letter == '\'') else {
            break;
        };
        while let Some(letter) = letters.next().filter(|&letter| letter != quote) {
            let is_escape = letter == '\\' && quote == '"';
            match letters.next_if(|&next| is_escape && "\"\\`$\n".contains(next)) {
                Some('\n') => {}
                escaped => value.push(escaped.unwrap_or(letter)),
            }
        }
    }

    let mut plain = String::new();
    while let Some(letter) = letters.next().filter(|&letter| letter != '\n') {
        match letter {
            '\\' => plain.extend(letters.next().filter(|&escaped| escaped != '\n')),
            _ => plain.push(letter),
        }
    }
    value + plain.trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_as_systemd_reads_them() {
        let text = "# A=comment\n ; B=too\nPLAIN = a b # c  \r\nQUOTED=\"a \\\"b\\\" $c\"\n\
                    SINGLE='a\\n\nb'\nLONG=a,\\\nb\nINNER=a\"b\"\nexport SHELL=only\nEMPTY=\nLAST=z";
        let expected = [
            ("EMPTY", ""),
            ("INNER", "a\"b\""),
            ("LAST", "z"),
            ("LONG", "a,b"),
            ("PLAIN", "a b # c"),
            ("QUOTED", "a \"b\" $c"),
            ("SINGLE", "a\\n\nb"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(variables_in(text), BTreeMap::from(expected));
    }
}
