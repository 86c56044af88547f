//! Divides a long suite into parts, by the variable `BALLAST_PART`, such as `2/5`.
//!
//! Promises: the parts together have every item once. Without the variable, a suite is whole.

use std::fmt;

pub const VARIABLE: &str = "BALLAST_PART";

/// One of several runs that share a suite's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Counts from 1.
    pub number: usize,
    pub count: usize,
}

impl Part {
    pub const WHOLE: Self = Self {
        number: 1,
        count: 1,
    };

    fn parse(text: &str) -> Option<Self> {
        let (number, count) = text.split_once('/')?;
        let (number, count) = (number.parse().ok()?, count.parse().ok()?);
        (1..=count)
            .contains(&number)
            .then_some(Self { number, count })
    }

    /// Neighbours stay together, because they often share a build or a cluster.
    fn select<T>(self, mut items: Vec<T>) -> Vec<T> {
        let total = items.len();
        items.truncate(total * self.number / self.count);
        items.split_off(total * (self.number - 1) / self.count)
    }
}

impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.count)
    }
}

/// The part that this process is to run.
pub fn requested() -> Part {
    let text = std::env::var(VARIABLE).unwrap_or_default();
    match Part::parse(&text) {
        Some(part) => part,
        None if text.is_empty() => Part::WHOLE,
        None => panic!("{VARIABLE} must be like 2/5, but is `{text}`"),
    }
}

/// The items that belong to the requested part.
pub fn of<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    requested().select(items.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_have_every_item_once_and_differ_by_at_most_one() {
        for (total, count) in (0..40).flat_map(|total| (1..9).map(move |count| (total, count))) {
            let items: Vec<usize> = (0..total).collect();
            let select = |number| {
                let part = Part::parse(&Part { number, count }.to_string()).unwrap();
                part.select(items.clone())
            };
            let parts: Vec<Vec<usize>> = (1..=count).map(select).collect();

            assert_eq!(parts.concat(), items);
            let sizes = total / count..=total.div_ceil(count);
            assert!(parts.iter().all(|part| sizes.contains(&part.len())));
        }
    }

    #[test]
    fn a_part_that_does_not_exist_is_refused() {
        for text in ["0/2", "3/2", "1/0", "2", "a/b", "-1/2"] {
            assert_eq!(Part::parse(text), None, "{text}");
        }
    }
}
