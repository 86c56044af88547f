//! Finds the commands in prose and in shell scripts.

use super::{Advice, Program, placeholders};

const PLUGIN: &str = "kubectl ballast ";
/// A command in prose is an instruction if it follows one of these words.
const IMPERATIVES: [&str; 2] = ["run", "see"];
/// In a script, a program follows these words. Elsewhere `ballast` may be a user or an image.
const BEFORE_PROGRAM: [&str; 6] = ["--", ";", "|", "&&", "||", "sudo"];

/// The commands between backticks, and those of the plugin that stand without them.
pub fn in_prose(text: &str) -> Vec<Advice> {
    let mut found = Vec::new();
    let (mut previous, mut is_code) = ("", false);

    for (index, piece) in text.split('`').enumerate() {
        // Counting backticks would not do, because a single stray one would hide all later
        // commands.
        is_code = index > 0 && !is_code && piece.starts_with(begins_command);

        if is_code && piece.contains("ballast") {
            let before = previous.trim_end().rsplit([' ', '\n', '"']).next();
            let before = before.unwrap_or_default().to_lowercase();
            found.extend(in_line(piece, IMPERATIVES.contains(&before.as_str())));
        } else {
            // A bare cell of a table describes a message, and is not there to be typed.
            let starts = piece.match_indices(PLUGIN).map(|(start, _)| start);
            for start in starts.filter(|start| !piece[..*start].ends_with("| ")) {
                found.extend(in_line(up_to_remark(&piece[start..]), false));
            }
        }
        previous = piece;
    }
    found
}

fn begins_command(first: char) -> bool {
    first.is_alphabetic() || first == '/'
}

/// A command without backticks ends with its line, its string or its column, or at a remark.
fn up_to_remark(text: &str) -> &str {
    let ends = ["\n", "\"", "  ", " ("].iter();
    let end = ends.filter_map(|end| text.find(end)).min();
    &text[..end.unwrap_or(text.len())]
}

pub(super) fn in_script(script: &str) -> Vec<Advice> {
    let lines = script.lines().filter(|line| line.contains("ballast"));
    lines.flat_map(|line| in_line(line, true)).collect()
}

/// The commands in one line of a shell. One may be inside another, after `--`.
fn in_line(line: &str, is_instruction: bool) -> Vec<Advice> {
    let line = line.replace(['"', '\''], "").replace(['(', ')'], " ; ");
    let words = line.split_whitespace().take_while(|word| *word != "#");
    let words: Vec<&str> = words.collect();

    let mut found = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let before = words[..index].last().unwrap_or(&";");
        let program = match word.rsplit('/').next() {
            Some("ballast") if *before == "kubectl" => Program::Plugin,
            _ if !BEFORE_PROGRAM.contains(before) || word.contains('=') => continue,
            Some("ballast") => Program::Server,
            Some("ballast-operator") => Program::Operator,
            _ => continue,
        };

        let rest = words[index + 1..].iter().copied();
        let own = rest.take_while(|word| !word.starts_with([';', '|', '&', '>']));
        let arguments = placeholders::fill(own);
        if !arguments.is_empty() {
            found.push(Advice {
                file: String::new(),
                program,
                arguments,
                is_instruction,
            });
        }
    }
    found
}
