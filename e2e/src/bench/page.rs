//! Renders the pages of docs/benchmarks, with one section per benchmark.
//!
//! Each section states its own conditions, so one row can be measured again without the others.

use super::table::Table;
use crate::markdown::{self, wrap};

/// Renders the body of a row's section. `setup` describes the programs and the machine.
pub fn section(method: &str, setup: &str, table: &Table) -> String {
    let rounds = table.rounds.len();
    let plural = if rounds == 1 { "" } else { "s" };
    let conditions = wrap(&format!("Measured in {rounds} round{plural} with {setup}."));
    format!("{method}\n\n{conditions}\n\n{}", table.markdown("etcd"))
}

/// Returns `page` with a row's section replaced. The rest is kept, provided that the page
/// is about the same number of members.
pub fn with_row(page: &str, members: usize, row: &str, section: &str) -> String {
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
