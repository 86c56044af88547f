//! Checks that `docs/reference/log-messages.md` explains every `warn!` and `error!` message.
//!
//! Texts that reach the log through a variable, such as the `error` field, are not checked.

use std::fs;

use crate::source::sources;

/// The folders of the programs that log.
const PRODUCTS: [&str; 3] = ["server/src/", "server/storage/src/", "operator/"];
const PAGE: &str = "../docs/reference/log-messages.md";

/// Reads a string literal from after its opening quote, joining continued lines.
fn read_literal(chars: &mut std::str::Chars<'_>) -> String {
    let mut text = String::new();
    while let Some(next) = chars.next() {
        match next {
            '"' => break,
            '\\' if chars.as_str().starts_with('\n') => {
                *chars = chars.as_str().trim_start().chars();
            }
            '\\' => text.extend(chars.next()),
            _ => text.push(next),
        }
    }
    text
}

/// The last string literal among a macro's own arguments. tracing puts the message after the
/// fields.
fn message(arguments: &str) -> Option<String> {
    let mut chars = arguments.chars();
    let mut depth = 0;
    let mut last = None;
    loop {
        match chars.next()? {
            '"' if depth == 0 => last = Some(read_literal(&mut chars)),
            '"' => drop(read_literal(&mut chars)),
            '(' => depth += 1,
            ')' if depth == 0 => return last,
            ')' => depth -= 1,
            _ => {}
        }
    }
}

fn messages(source: &str) -> Vec<String> {
    ["warn!(", "error!("]
        .into_iter()
        .flat_map(|call| source.split(call).skip(1))
        .map(|arguments| message(arguments).expect("every log call has a message"))
        .collect()
}

/// Whether the first column of a table lists `message`. A `{placeholder}` matches any text.
fn has_entry(page: &str, message: &str) -> bool {
    let fixed: Vec<&str> = message.split(['{', '}']).step_by(2).collect();
    page.lines()
        .filter_map(|row| row.strip_prefix("| ")?.split(" | ").next())
        .flat_map(|cell| cell.split("<br>"))
        .map(|entry| entry.trim_matches('`').trim())
        .any(|entry| match fixed[..] {
            [whole] => entry == whole,
            _ => fixed.iter().all(|part| entry.contains(part)),
        })
}

#[test]
fn every_warning_and_error_has_an_entry() {
    let page = fs::read_to_string(PAGE).expect("the page exists");
    let mut missing = Vec::new();
    let files = sources("rs");
    for dir in PRODUCTS {
        let mut found = 0;
        for file in files.iter().filter(|file| file.path.starts_with(dir)) {
            for message in messages(&file.text) {
                found += 1;
                if !has_entry(&page, &message) {
                    missing.push(format!("{}: {message}", file.path));
                }
            }
        }
        assert!(found > 0, "found no log calls in {dir}");
    }
    assert!(missing.is_empty(), "add to {PAGE}:\n{}", missing.join("\n"));
}

#[test]
fn the_message_is_found_among_fields_and_arguments() {
    let source = r#"
        warn!("time spent" = %format!("{took})"), "disk \
            is \"slow\"");
        info!("started");
        error!("lost {}", ids.join(","));
    "#;
    assert_eq!(messages(source), ["disk is \"slow\"", "lost {}"]);
}

#[test]
fn only_a_whole_message_in_the_first_column_is_an_entry() {
    let page = "| `failed to start ... job`<br>`` run `check` `` | `disk is slow` | Wait. |";
    assert!(has_entry(page, "failed to start {kind} job"));
    assert!(has_entry(page, "run `check`"));
    assert!(!has_entry(page, "failed to start"));
    assert!(!has_entry(page, "disk is slow"));
}
