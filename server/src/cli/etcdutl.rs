//! Runs the offline tools under the name `etcdutl`, for scripts that were written for etcd.
//!
//! etcd's own etcdutl reads and writes etcd's data directory, not Ballast's.
//!
//! etcd: etcdutl/ctl.go.

use std::process::ExitCode;

use ballast_api::API_VERSION;

use super::output::{print, print_error};
use super::tool;

const USAGE: &str = "This is Ballast's etcdutl. Add -h to a command for its flags.

  etcdutl snapshot status|restore FILE
  etcdutl defrag --data-dir DIR
  etcdutl version
";

pub(super) fn run(args: &[String]) -> ExitCode {
    let args = resolve_global_flags(args);
    match args.first().map(String::as_str) {
        Some("snapshot" | "defrag") => return tool::run(&args),
        Some("version") => {
            let (api, _patch) = API_VERSION.rsplit_once('.').unwrap_or_default();
            print(&format!(
                "etcdutl version: {API_VERSION}\nAPI version: {api}\n"
            ));
        }
        None | Some("help" | "-h" | "--help") => print(USAGE),
        Some(other) => {
            print_error(&format!("Error: unsupported command {other:?}\n{USAGE}"));
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// etcdutl takes flags anywhere. This moves those before the command behind it, and drops the
/// global flags where they have no effect: no command here waits for a lock, and only
/// `snapshot status` has output formats.
fn resolve_global_flags(args: &[String]) -> Vec<String> {
    let (mut command, mut leading, mut format) = (Vec::new(), Vec::new(), Vec::new());
    let mut args = args.iter().cloned();
    while let Some(arg) = args.next() {
        let name = arg.split('=').next().unwrap_or_default();
        let mut dropped = Vec::new();
        let target = match name {
            "--timeout" => &mut dropped,
            "-w" | "--write-out" => &mut format,
            _ if command.is_empty() && name.starts_with("--") => &mut leading,
            _ => {
                command.push(arg);
                continue;
            }
        };
        let has_value = arg.contains('=');
        target.push(arg);
        if !has_value {
            target.extend(args.next());
        }
    }
    if command.get(1).is_some_and(|word| word == "status") {
        command.extend(format);
    }
    [command, leading].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_may_precede_the_command() {
        for (typed, expected) in [
            (
                "--write-out=table snapshot status f",
                "snapshot status f --write-out=table",
            ),
            ("snapshot -w json status f", "snapshot status f -w json"),
            (
                "--data-dir d snapshot restore f -w=json",
                "snapshot restore f --data-dir d",
            ),
            ("defrag --timeout 5s --data-dir=d", "defrag --data-dir=d"),
            ("--help", "--help"),
        ] {
            let args: Vec<String> = typed.split(' ').map(str::to_owned).collect();
            assert_eq!(resolve_global_flags(&args).join(" "), expected);
        }
    }
}
