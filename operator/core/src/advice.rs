//! Completes the kubectl commands that a message quotes, so that they can be pasted anywhere.
//!
//! A hoster gives the stores of all tenants one name. Without its namespace, a command would act on
//! whichever of them the reader's context points to. Messages are written without a namespace, and
//! get it where they leave the program, so that none can forget it.

/// The beginnings of the advised commands whose objects have no namespace.
const CLUSTER_WIDE: [&str; 3] = [
    "kubectl get storageclass",
    "kubectl taint node ",
    "kubectl uncordon ",
];

/// Adds the namespace to each quoted command that needs one and names none.
pub fn in_namespace(message: &str, namespace: &str) -> String {
    with_flag(message, &format!("-n {namespace}"), |command| {
        let has_scope = command.split(' ').any(|word| matches!(word, "-n" | "-A"));
        !has_scope && !CLUSTER_WIDE.iter().any(|start| command.starts_with(start))
    })
}

/// Adds `flag` to each kubectl command between backticks that `lacks` it.
pub fn with_flag(message: &str, flag: &str, lacks: impl Fn(&str) -> bool) -> String {
    let complete = |part: &str| {
        // Whatever follows `--` belongs to another program.
        let (own, rest) = part.split_at(part.find(" -- ").unwrap_or(part.len()));
        if own.starts_with("kubectl ") && lacks(own) {
            format!("{own} {flag}{rest}")
        } else {
            part.to_owned()
        }
    };

    // The text before the first backtick is no quotation, even if it begins with "kubectl".
    let mut parts = message.split('`');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + "`" + &complete(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_gets_the_namespace_once_and_before_another_program() {
        let message = "see `kubectl get stb`, or `kubectl ballast shell s -- head -n 1`";
        let wanted = "see `kubectl get stb -n a`, or `kubectl ballast shell s -n a -- head -n 1`";
        assert_eq!(in_namespace(message, "a"), wanted);
        assert_eq!(in_namespace(wanted, "b"), wanted);
    }

    #[test]
    fn other_text_stays_as_it_is() {
        let message = "kubectl failed: `kubectl get pods -A`, `kubectl uncordon n`, `etcdctl get`";
        assert_eq!(in_namespace(message, "a"), message);
    }
}
