//! Lists the pages of the manual whose commands a suite of the gate runs.

use crate::suites::list::Suite;

/// A page, and the suites that follow it. Each name also stands for the names that begin with it.
const GUIDES: [(&str, &[&str]); 14] = [
    ("README.md", &["install_newcomer"]),
    ("docs/disaster-recovery.md", &["operator_scenarios"]),
    ("docs/install.md", &["install_newcomer"]),
    ("docs/operate/history.md", &["operator_basics"]),
    ("docs/operate/monitoring.md", &["prometheus_operator"]),
    ("docs/operate/outgrowing.md", &["guide_outgrowing"]),
    ("docs/operate/space.md", &["operator_scenarios"]),
    ("docs/operate/upgrading.md", &["chart"]),
    ("docs/runbooks.md", &["operator_scenarios"]),
    (
        "docs/server/migration.md",
        &["migration", "kubeadm_move", "operator_move"],
    ),
    (
        "docs/setups/hosted-control-planes.md",
        &["operator_scenarios"],
    ),
    ("docs/setups/k3s.md", &["guide_k3s"]),
    ("docs/setups/kubeadm.md", &["kube_kubeadm", "kubeadm_"]),
    ("docs/tutorial.md", &["tutorial", "install_containerfile"]),
];

pub(super) fn follows(suite: &Suite, page: &str) -> bool {
    let guides = GUIDES.iter().filter(|(guide, _)| *guide == page);
    let mut followers = guides.flat_map(|(_, followers)| *followers);
    followers.any(|name| suite.name.starts_with(name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::suites::list::gate;
    use crate::upstream::list_files;

    #[test]
    fn the_list_has_every_page_that_the_suites_read() {
        let mut files = Vec::new();
        for folder in ["tests", "src/kubernetes"] {
            list_files(Path::new(folder), &mut files).unwrap();
        }

        let mut read = BTreeSet::new();
        for file in files {
            let source = String::from_utf8(fs::read(file).unwrap()).unwrap_or_default();
            let literals = source.split('"').map(|text| text.trim_start_matches("../"));
            let pages = literals.filter(|text| text.starts_with("docs/") || *text == "README.md");
            let pages = pages.filter(|path| Path::new(path).extension() == Some("md".as_ref()));
            read.extend(pages.map(str::to_owned));
        }
        assert_eq!(read, GUIDES.map(|(page, _)| page.to_owned()).into());
    }

    #[test]
    fn every_name_in_the_list_stands_for_a_suite() {
        for name in GUIDES.iter().flat_map(|(_, followers)| *followers) {
            let exists = gate().iter().any(|suite| suite.name.starts_with(name));
            assert!(exists, "{name}");
        }
    }
}
