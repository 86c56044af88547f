//! Renders the pages of docs/benchmarks, with one section per benchmark.
//!
//! A section states its conditions if they are not the page's, so one row can be measured again
//! without the others.

use std::path::Path;

use anyhow::Result;
use ballast_e2e::markdown::{self, wrap};

use crate::table::Table;

/// The number of rounds that the pages state for all their sections.
pub(crate) const USUAL_ROUNDS: usize = 3;

/// Returns a space and a sentence that states `setup`, the programs and the machine. Returns
/// nothing if the section "Conditions" of the page states the same.
pub(crate) fn conditions(page: Option<&Path>, setup: &str) -> String {
    // A page that cannot be read is reported when it is written.
    let page = page.and_then(|path| std::fs::read_to_string(path).ok());
    let stated = markdown::section(page.as_deref().unwrap_or_default(), "Conditions");
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let sentence = format!("Measured with {setup}.");
    if words(stated).contains(&words(&sentence)) {
        String::new()
    } else {
        format!(" {sentence}")
    }
}

/// Replaces a section of the page, if there is a page to write to.
pub(crate) fn write(page: Option<&Path>, title: &str, body: &str) -> Result<()> {
    page.map_or(Ok(()), |path| {
        markdown::update(path, |old| markdown::with_section(old, title, body))
    })
}

/// Renders the body of a row's section.
pub(crate) fn section(method: &str, conditions: &str, table: &Table) -> String {
    let unusual = unusual(table.rounds.len(), conditions);
    format!("{method}\n\n{unusual}{}", table.markdown("etcd"))
}

/// Returns a paragraph on how a section's run differs from the page's, or nothing.
fn unusual(rounds: usize, conditions: &str) -> String {
    if rounds == USUAL_ROUNDS && conditions.is_empty() {
        return String::new();
    }
    wrap(&format!("Rounds: {rounds}.{conditions}")) + "\n\n"
}

/// Returns `page` with a row's section replaced. The rest is kept, provided that the page
/// is about the same number of members.
pub(crate) fn with_row(page: &str, members: usize, row: &str, section: &str) -> String {
    let title = match members {
        1 => "# Benchmark\n".to_owned(),
        _ => format!("# Benchmark of {members} members\n"),
    };
    let page = if page.starts_with(&title) {
        page
    } else {
        &title
    };
    markdown::with_section(page, row, section)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_one_row_keeps_the_rest_of_the_page() {
        let page = with_row("", 1, "put", "FIRST\n");
        let page = with_row(&page, 1, "watch", "OTHER\n");
        assert!(page.ends_with("\n\n## put\n\nFIRST\n\n## watch\n\nOTHER\n"));
        assert_eq!(
            with_row(&page, 1, "put", "SECOND\n"),
            page.replace("FIRST", "SECOND")
        );
    }

    #[test]
    fn a_section_states_only_conditions_that_are_not_the_pages() {
        let page = tempfile::NamedTempFile::new().unwrap();
        let text =
            "# A\n\n## Conditions\n\nMeasured with one\nbuild.\n\n## put\n\nMeasured with two.\n";
        std::fs::write(&page, text).unwrap();
        assert_eq!(conditions(Some(page.path()), "one build"), "");
        assert_eq!(conditions(Some(page.path()), "one"), " Measured with one.");
        assert_eq!(conditions(Some(page.path()), "two"), " Measured with two.");
        assert_eq!(conditions(None, "one build"), " Measured with one build.");
    }

    #[test]
    fn a_section_states_its_rounds_only_if_its_run_was_unusual() {
        assert_eq!(unusual(USUAL_ROUNDS, ""), "");
        assert_eq!(unusual(1, ""), "Rounds: 1.\n\n");
        assert_eq!(unusual(3, " With sled."), "Rounds: 3. With sled.\n\n");
    }

    #[test]
    fn results_of_different_cluster_sizes_are_not_mixed() {
        let page = with_row("", 1, "put", "SINGLE\n");
        assert!(!with_row(&page, 3, "watch", "THREE\n").contains("SINGLE"));
    }
}
