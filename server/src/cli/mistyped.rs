//! Says which command a person may have meant by a word that is none.

use ballast_text::closest;
use clap::Command;

const ETCDCTL_COMMANDS: [&str; 13] = [
    "alarm",
    "auth",
    "compaction",
    "del",
    "endpoint",
    "get",
    "lease",
    "member",
    "put",
    "role",
    "txn",
    "user",
    "watch",
];

/// The message begins with etcd's, which scripts and the plugin look for.
pub(super) fn explain(word: &str, tools: &Command) -> String {
    let hint = match word {
        "serve" | "server" | "start" => "a server starts with flags alone".to_owned(),
        _ if ETCDCTL_COMMANDS.contains(&word) => format!("did you mean: etcdctl {word}"),
        _ => match &candidates(word, tools)[..] {
            [] => "`ballast --help` lists both".to_owned(),
            meant => format!("did you mean: ballast {}", meant.join(", or ballast ")),
        },
    };
    format!("\"{word}\" is not a valid flag or command; {hint}")
}

fn candidates(word: &str, tools: &Command) -> Vec<String> {
    let names = tools.get_subcommands().map(Command::get_name);
    let similar = match word {
        "status" | "health" => Some("doctor"),
        "backup" => Some("snapshot save"),
        "recover" => Some("restore"),
        _ => closest(word, names.chain(["help", "version"])),
    };

    // The word may be right, and lack the tool before it.
    let nested = tools.get_subcommands().filter_map(|tool| {
        let command = tool.find_subcommand(word)?;
        (!command.is_hide_set()).then(|| format!("{} {word}", tool.get_name()))
    });
    similar
        .map(str::to_owned)
        .into_iter()
        .chain(nested)
        .collect()
}
