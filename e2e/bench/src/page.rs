//! Renders the report of a benchmark: a Markdown page with one section for each row.
//!
//! Each section states its own conditions, so one row can be measured again without the others.

use std::path::Path;

use anyhow::Result;
use ballast_e2e::markdown::{self, wrap};

use crate::table::Table;

/// Replaces a section of the page, if there is a page to write to.
pub(crate) fn write(page: Option<&Path>, title: &str, body: &str) -> Result<()> {
    page.map_or(Ok(()), |path| {
        markdown::update(path, |old| markdown::with_section(old, title, body))
    })
}

/// Renders the body of a row's section. `setup` describes the programs and the machine.
pub(crate) fn section(method: &str, setup: &str, table: &Table) -> String {
    let rounds = table.rounds.len();
    let conditions = wrap(&format!("Rounds: {rounds}. Measured with {setup}."));
    format!("{method}\n\n{conditions}\n\n{}", table.markdown("etcd"))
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
    fn results_of_different_cluster_sizes_are_not_mixed() {
        let page = with_row("", 1, "put", "SINGLE\n");
        assert!(!with_row(&page, 3, "watch", "THREE\n").contains("SINGLE"));
    }
}
