//! Says whether a message leaves its reader in doubt about the namespace.

use ballast_e2e::kubernetes::operator;

/// A command with one of these words is about nodes or storage classes.
const CLUSTER_WIDE: [&str; 4] = ["node", "nodes", "storageclass", "storageclasses"];

/// The quoted kubectl commands that would not reach `namespace` from any context.
pub(super) fn unscoped_commands<'a>(message: &'a str, namespace: &str) -> Vec<&'a str> {
    message
        .split('`')
        .filter(|part| part.starts_with("kubectl ") && !is_scoped(part, namespace))
        .collect()
}

fn is_scoped(command: &str, namespace: &str) -> bool {
    // Whatever follows `--` belongs to another program.
    let words = command.split_whitespace().take_while(|word| *word != "--");
    let words: Vec<&str> = words.collect();

    let selects = |namespace: &str| words.windows(2).any(|pair| pair == ["-n", namespace]);
    selects(namespace)
        || (selects(operator::NAMESPACE) && words.contains(&"logs"))
        || words.contains(&"-A")
        || words.iter().any(|word| CLUSTER_WIDE.contains(word))
}

/// A namespace inside a URL or an advised command does not tell the reader what was changed.
pub(super) fn names_namespace(output: &str, namespace: &str) -> bool {
    output.contains(&format!("namespace {namespace}"))
}

#[test]
fn only_a_command_that_names_the_right_namespace_is_scoped() {
    let count = |command| unscoped_commands(&format!("run `kubectl {command}`"), "shop").len();

    for scoped in ["edit stc s -n shop", "get stc -A", "describe node n"] {
        assert_eq!(count(scoped), 0, "{scoped}");
    }
    for unscoped in ["edit stc s", "edit stc s -n shop2", "exec p -- x -n shop"] {
        assert_eq!(count(unscoped), 1, "{unscoped}");
    }
}
