//! What the tests of this folder share.

use super::Config;

const MANUAL: &str = include_str!("../../../docs/reference/configuration.md");

pub(super) fn config(line: &str) -> Result<Config, String> {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    Config::load(&args, &[]).map_err(|stop| stop.to_string())
}

/// The table rows of the manual's section `## heading`, as cells without backticks.
pub(super) fn manual_rows(heading: &str) -> Vec<Vec<String>> {
    let mut sections = MANUAL.split("\n## ");
    let section = sections.find(|text| text.lines().next() == Some(heading));
    let lines = section.expect(heading).lines();
    let cell = |text: &str| text.trim().replace('`', "");
    lines
        .filter_map(|line| line.strip_prefix("| `"))
        .map(|row| row.split('|').map(cell).collect())
        .collect()
}
