//! Runs the tables of cases in this folder. Each line has evidence, a bar, and what must follow.
//!
//! A table begins with a key to its words. If a line is wrong, the test prints the true one.

mod clusters;
mod comparisons;
mod random;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::str::FromStr;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::Origin;

use super::origins::EMPTY;

/// One line of a table.
struct Row<'a> {
    number: usize,
    evidence: &'a str,
    expected: &'a str,
}

impl<'a> Row<'a> {
    /// None for a line without a bar, and for a comment.
    fn parse(index: usize, line: &'a str) -> Option<Self> {
        let (evidence, expected) = line.split_once('|').filter(|_| !line.starts_with('#'))?;
        Some(Self {
            number: index + 1,
            evidence,
            expected: expected.trim(),
        })
    }

    /// The line as it should be, if `result` is not what it expects.
    fn correction(&self, result: &str) -> Option<String> {
        let (number, evidence) = (self.number, self.evidence);
        (result != self.expected).then(|| format!("line {number}: {evidence}| {result}"))
    }
}

#[track_caller]
fn assert_no_corrections(corrections: &[String]) {
    assert!(corrections.is_empty(), "\n{}", corrections.join("\n"));
}

/// Evidence in the form `word` or `word=value`. A word that the test never asks for fails it.
struct Words<'a> {
    values: BTreeMap<&'a str, &'a str>,
    unread: RefCell<Vec<&'a str>>,
}

impl<'a> Words<'a> {
    fn parse(text: &'a str) -> Self {
        let split = |word: &'a str| word.split_once('=').unwrap_or((word, ""));
        let values: BTreeMap<_, _> = text.split_whitespace().map(split).collect();
        Self {
            unread: RefCell::new(values.keys().copied().collect()),
            values,
        }
    }

    fn get(&self, word: &str) -> Option<&'a str> {
        self.unread.borrow_mut().retain(|unread| *unread != word);
        self.values.get(word).copied()
    }

    fn has(&self, word: &str) -> bool {
        self.get(word).is_some()
    }

    fn number<T: FromStr<Err: Debug>>(&self, word: &str) -> Option<T> {
        self.get(word).map(|value| value.parse().unwrap())
    }

    fn member(&self, word: &str) -> Option<MemberId> {
        self.get(word).map(id_of)
    }

    /// A restore is named by a letter, and begins at revision 5 with hash 7.
    fn origin(&self, word: &str) -> Option<Origin> {
        match self.get(word) {
            None | Some("empty") => Some(EMPTY),
            Some("unknown") => None,
            Some(backup) => Some(Origin {
                digest: id_of(backup).0,
                revision: 5,
                hash: 7,
                ..EMPTY
            }),
        }
    }

    #[track_caller]
    fn assert_all_read(&self) {
        let unread = self.unread.borrow();
        assert!(
            unread.is_empty(),
            "{unread:?} of {:?} has no effect",
            self.values
        );
    }
}

/// Members are named by letters, and `a` has ID 1.
fn id_of(name: &str) -> MemberId {
    MemberId(u64::from(name.as_bytes()[0] - b'a') + 1)
}

fn name_of(id: MemberId) -> String {
    char::from(b'a' + u8::try_from(id.0 - 1).unwrap()).to_string()
}

fn names_of(ids: impl IntoIterator<Item = MemberId>) -> String {
    let names: Vec<_> = ids.into_iter().map(name_of).collect();
    names.join(" ")
}
