//! Reads advice as a person would: its choices, what each loses, and the commands in it.

use super::lab::tool;

/// The text after the first `start`, up to the next `end`.
#[track_caller]
pub(super) fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text
        .split_once(start)
        .and_then(|(_, rest)| rest.split_once(end));
    found
        .unwrap_or_else(|| panic!("the advice lacks \"{start}...{end}\": {text}"))
        .0
}

#[track_caller]
pub(super) fn assert_says(advice: &str, words: &str) {
    assert!(
        advice.contains(words),
        "the advice lacks \"{words}\": {advice}"
    );
}

/// One way out of a mismatch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice<'a> {
    /// The member whose data stays. None for the majority.
    pub(super) keeps: Option<&'a str>,
    pub(super) revision: i64,
    pub(super) loses: &'a str,
    pub(super) remedy: &'a str,
}

impl<'a> Choice<'a> {
    /// `text` begins with the side that stays.
    fn read(keeps: Option<&'a str>, text: &'a str) -> Self {
        let (_, price) = text.split_once("which loses ").expect(text);
        let (loses, remedy) = price.split_once(": ").expect(text);
        let revision = between(text, "(revision ", ",").parse().unwrap();
        Self {
            keeps,
            revision,
            loses,
            remedy,
        }
    }

    fn of_member(text: &'a str) -> Self {
        Self::read(Some(between(text, "", " (")), text)
    }

    /// Both choices, in the printed order.
    pub(super) fn both(advice: &'a str) -> [Self; 2] {
        if let Some((_, first)) = advice.split_once("choose between ") {
            let (_, second) = first.split_once(") and ").expect(advice);
            return [first, second].map(Self::of_member);
        }

        let sentences = advice.split("To keep ").skip(1);
        let choices = sentences.map(|sentence| match sentence.strip_prefix("the data of ") {
            Some(text) => Self::of_member(text),
            None => Self::read(None, sentence),
        });
        choices.collect::<Vec<_>>().try_into().expect(advice)
    }

    /// The ID in `etcdctl member remove`, if that is the remedy.
    pub(super) fn id_to_remove(self) -> Option<u64> {
        let (_, rest) = self.remedy.split_once("`etcdctl member remove ")?;
        Some(u64::from_str_radix(between(rest, "", "`"), 16).unwrap())
    }
}

/// The arguments of the advised `ballast NAME ...`, with values in place of its placeholders.
pub(super) fn command(advice: &str, name: &str, values: &[(&str, &str)]) -> Vec<String> {
    let fill = |word: &str| {
        let parts = word.split('=').map(|part| {
            let known = values.iter().find(|(placeholder, _)| *placeholder == part);
            known.map_or(part, |(_, value)| value)
        });
        parts.collect::<Vec<_>>().join("=")
    };
    let arguments = between(advice, &format!("`ballast {name}"), "`").split_whitespace();
    std::iter::once(name).chain(arguments).map(fill).collect()
}

/// The advice on mismatches in a member's log, the newest first.
pub(super) fn in_log(log: &str) -> Vec<String> {
    let lines = log
        .lines()
        .rev()
        .filter(|line| line.contains("data mismatch"));
    let advice = lines.filter_map(|line| {
        let fields: serde_json::Value = serde_json::from_str(line).ok()?;
        Some(fields["advice"].as_str()?.to_owned())
    });
    advice.collect()
}

/// What `ballast doctor` says about each mismatch that the member at `url` knows.
pub(super) fn by_doctor(url: &str) -> Vec<String> {
    let (is_sound, printed) = tool(&["doctor", "--endpoints", url]);
    let findings = printed
        .lines()
        .filter(|line| line.contains("data mismatch: "));
    let findings: Vec<String> = findings.map(str::to_owned).collect();
    assert!(
        findings.is_empty() || !is_sound,
        "doctor exits with 0: {printed}"
    );
    findings
}
