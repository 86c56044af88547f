//! Writes `ballast --help`: the tools, and then each flag with its default and its description.
//!
//! `packaging/deb/man-page` makes the man page from this layout: a heading ends in a colon, a
//! command or a flag is indented by two spaces, and its description by four.
//!
//! etcd: server/etcdmain/help.go, whose layout this keeps.

use crate::config::flags::SECTIONS;

pub(super) const USAGE: &str = "Usage:

  ballast [flags]
    Start a server. Each flag can also be set as ETCD_<FLAG>.

  ballast --config-file FILE
    Start a server from a YAML or JSON file. Other flags and variables are ignored.

  ballast --version
    Print the version.

  ballast help COMMAND
    Print the flags of one of the commands below, with examples.

  ballast archive run|list|verify|prune|release|export [flags]
    Archive a store continuously to a bucket or a directory. Add -h for details.

  ballast restore --from URL --at TIME --data-dir DIR [flags]
    Create a data directory from any point in time of an archive.
    With --from DATA-DIR, recover from a stopped member after a lost quorum.

  ballast snapshot save|status|verify|prove|restore|restore-prefix FILE [flags]
    Save, inspect or restore a snapshot in etcd's format. Add -h for details.

  ballast import SOURCE --data-dir DIR [flags]
    Create a data directory from etcd's, from a snapshot, or from kine's SQLite file.

  ballast mirror run|report|cutover|watch [flags]
    Keep a copy of a running etcd, compare the two, and cut over to the copy.

  ballast mirror back --endpoints URLS --data-dir DIR [flags]
    Keep a directory that plain etcd opens, seconds behind a running store.

  ballast move prepare|cutover|back|finish [flags]
    Move the store of kubeadm's control-plane machines from etcd to Ballast, or back.

  ballast export SOURCE --data-dir DIR [flags]
    Create a data directory for etcd from a stopped member or a snapshot.

  ballast accept-loss --endpoints URLS | --data-dir DIR
    Give up writes that a running store or a stopped member has lost.

  ballast check DIR
    Verify the data of a stopped member without changing it.

  ballast defrag --data-dir DIR
    Defragment the database of a stopped member.

  ballast rebuild <the member's flags>
    Replace the data of a stopped member with the leader's.

  ballast doctor [DIR] [--endpoints URLS] [flags]
    Say what is wrong with a running store or a disk, and what to do about it.

  ballast top [PREFIX] [flags]
    Show the size and write rate of each key prefix, and the biggest writers.

  ballast changes [PREFIX] [flags]
    Follow changes to keys, leases, users, roles and members, as JSON lines.

  ballast history KEY [--prefix] [--since 1h | --at POINT] [--archive URL] [flags]
    Print the versions of keys as JSON lines, from a running store and its archive.

  ballast wal dump DIR
    Print the write-ahead log, one JSON line per entry.

  ballast completion bash|zsh|fish
    Print a script with which that shell completes these commands and flags.
";

const EXAMPLE: &str = "
Examples:
  ballast --name one --data-dir ~/one --quota-backend-bytes 8GiB
";

pub(super) fn text() -> String {
    let mut text = format!("{USAGE}{EXAMPLE}");
    for section in SECTIONS {
        text += &format!("\n{}:\n\n", section.title);
        for flag in section.flags {
            text += &format!("  --{} '{}'", flag.name, flag.default);
            if let Some(meaning) = flag.real_default() {
                text += &format!(" ({meaning})");
            }
            text += &format!("\n    {}\n", flag.description());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags::FLAGS;

    #[test]
    fn each_flag_has_its_real_default_and_one_line_of_help() {
        let text = text();
        for entry in [
            "  --quota-backend-bytes '0' (2 GiB)\n    The database size at which",
            "  --backend-batch-interval '0s' (100ms)\n",
            "  --grpc-keepalive-min-time '5s'\n    The shortest interval at which a client may ping. 0 means 5m.\n",
        ] {
            assert!(text.contains(entry), "{entry}");
        }

        for flag in FLAGS {
            let description = flag.description();
            let is_one_line = description.ends_with('.') && description.len() <= 96;
            assert!(is_one_line, "--{}: {description}", flag.name);
        }
    }
}
