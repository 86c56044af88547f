//! Checks that the reference pages hold the current help of every tool and flag, and that a shell
//! completes them.
//!
//! With `BALLAST_WRITE=1` the tests write the pages instead.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use ballast_server::config::flags::{Flag, SECTIONS};

/// Relative to `server/`, where Cargo runs this test.
const PAGE: &str = "../docs/reference/commands.md";
const FLAGS_PAGE: &str = "../docs/reference/configuration.md";
const COLUMNS_MAX: usize = 100;

const INTRODUCTION: &str = "# Commands

This page describes the tools in the `ballast` binary. `make commands` generates it from their
`--help`. Without a command, `ballast` starts a server; [Configuration](configuration.md) lists the
server's flags.

`ballast help COMMAND` prints a command's section. [Sizes, durations and
paths](configuration.md#sizes-durations-and-paths) are written as for the server. Every command that
can print JSON takes `-o json`. Log lines go to stderr: as plain text on a terminal, and as JSON
elsewhere. Under the name `etcdutl`, the binary runs `snapshot` and `defrag`.

| exit status | meaning |
|---|---|
| 0 | The command has succeeded. |
| 1 | The command has failed, or `ballast` has no such command. Outside `snapshot`, unusable connection flags count as a failure. So do contradictory flags for the new member in `import`, `export` and `mirror`. |
| 2 | A flag or a subcommand is unknown, an argument is missing, or a value is malformed. |
| 128 | The same for `snapshot`, as in etcdutl. |
";

/// The groups of flags that several tools share: how the group's heading begins in the help, and
/// its heading on the page.
const SHARED_GROUPS: [(&str, &str); 4] = [
    ("The bucket", "Bucket flags"),
    ("The rehearsal", "Rehearsal flags"),
    ("The source", "Source flags"),
    ("Connection", "Connection flags"),
];

/// Ends the page, and so follows the connection flags.
const CONNECTION_NOTES: &str = "
The connection flags are those of `etcdctl`, so the tools also work in `kubectl ballast shell`. The
flags may stand before or after the command. A tool tries the endpoints in order, except that
`snapshot save` takes only one and `doctor` asks all of them. `--discovery-srv` reads the SRV
records `_etcd-client-ssl` and `_etcd-client`, and `--endpoints` overrides `ETCDCTL_DISCOVERY_SRV`.

Ballast differs from `etcdctl` in three ways. A flag overrides its variable. A missing password
causes an error instead of a prompt. The certificate of a discovered member must be valid for its
host rather than for the domain.
";

fn help(command: &str) -> String {
    let mut ballast = crate::binary::ballast();
    let output = ballast.args(command.split_whitespace()).arg("--help");
    let output = output.output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The names of the tools in the server's help.
fn tools(help: &str) -> Vec<&str> {
    let usages = help
        .lines()
        .filter_map(|line| line.strip_prefix("  ballast "));
    let mut names: Vec<_> = usages.filter_map(|usage| usage.split(' ').next()).collect();
    names.retain(|name| name.starts_with(char::is_alphabetic) && *name != "help");
    names.dedup();
    names
}

/// A subcommand, an argument or a flag in a help text.
#[derive(Debug, PartialEq)]
struct Entry {
    /// Such as `--to <URL>`.
    usage: String,
    description: String,
}

impl Entry {
    fn name(&self) -> &str {
        self.usage.split([' ', '[']).next().unwrap()
    }

    fn text(&self) -> String {
        // The usage of a boolean flag is plain without its values.
        let description = self
            .description
            .trim_end_matches(" [possible values: true, false]");
        match description {
            "" => format!("  {}\n", self.usage),
            description => format!("  {}\n      {description}\n", self.usage),
        }
    }
}

/// The entries below one heading of a help text, such as `Options:`.
#[derive(Debug, PartialEq)]
struct Group {
    heading: String,
    entries: Vec<Entry>,
}

/// A help text, in clap's layout.
#[derive(Default)]
struct Help {
    /// The summary and the usage.
    opening: String,
    groups: Vec<Group>,
    /// The remarks and the examples after the last group.
    closing: String,
}

impl Help {
    /// By this much clap indents a description that has a line of its own.
    const DESCRIPTION_INDENT: &str = "          ";

    fn parse(text: &str) -> Self {
        let mut help = Self::default();
        let (text, examples) = text.split_at(text.find("\nExamples:").unwrap_or(text.len()));
        for line in text.lines() {
            let is_indented = line.starts_with(' ');
            match help.groups.last_mut() {
                _ if !is_indented && line.ends_with(':') => help.groups.push(Group {
                    heading: line.to_owned(),
                    entries: Vec::new(),
                }),
                None => help.opening += &format!("{line}\n"),
                Some(_) if line.trim().is_empty() => {}
                Some(_) if !is_indented => help.closing += &format!("{line}\n"),
                Some(group) if line.starts_with(Self::DESCRIPTION_INDENT) => {
                    let entry = group.entries.last_mut().unwrap();
                    if !entry.description.is_empty() {
                        entry.description.push(' ');
                    }
                    entry.description += line.trim();
                }
                Some(group) => {
                    let line = line.trim();
                    let (usage, description) = line.split_once("  ").unwrap_or((line, ""));
                    group.entries.push(Entry {
                        usage: usage.to_owned(),
                        description: description.trim().to_owned(),
                    });
                }
            }
        }

        help.closing += examples;
        help
    }
}

/// Breaks a line between words. The rest continues under the line's last column.
fn wrap(line: &str) -> String {
    let line = line.trim_end();
    let indent = line.rfind("  ").map_or(0, |gap| gap + 2);
    let (mut wrapped, mut current) = (String::new(), line[..indent].to_owned());
    for word in line[indent..].split(' ') {
        if current.len() + word.len() > COLUMNS_MAX {
            wrapped += &format!("{}\n", current.trim_end());
            current = " ".repeat(indent);
        }
        current += &format!("{word} ");
    }
    format!("{wrapped}{}\n", current.trim_end())
}

fn code_block(text: &str) -> String {
    let lines: String = text.trim_end().lines().map(wrap).collect();
    format!("\n```text\n{lines}```\n")
}

/// A link to a heading of the page.
fn link(heading: &str) -> String {
    let label = heading.to_lowercase();
    format!("[{label}](#{})", label.replace(' ', "-"))
}

/// The page so far, and what it describes only once.
#[derive(Default)]
struct Sections {
    text: String,
    /// The groups of `SHARED_GROUPS`, by their headings on the page.
    shared: BTreeMap<&'static str, Group>,
}

impl Sections {
    /// Adds the section of a command, or those of its subcommands.
    fn add(&mut self, command: &str) {
        let help = Help::parse(&help(command));
        let level = "#".repeat(1 + command.split(' ').count());
        self.text += &format!("\n{level} ballast {command}\n");

        match help
            .groups
            .iter()
            .find(|group| group.heading == "Commands:")
        {
            None => self.describe(help),
            Some(subcommands) => {
                let summary = help.opening.lines().next().unwrap();
                self.text += &format!("\n{summary}.\n");
                let names = subcommands.entries.iter().map(Entry::name);
                for name in names.filter(|name| *name != "help") {
                    self.add(&format!("{command} {name}"));
                }
            }
        }
    }

    /// Adds a command's help, with links in place of the flags that are described elsewhere.
    fn describe(&mut self, help: Help) {
        let (mut own_entries, mut links) = (Vec::new(), Vec::new());
        for group in help.groups {
            let mut shared_groups = SHARED_GROUPS.into_iter();
            match shared_groups.find(|(start, _)| group.heading.starts_with(start)) {
                Some((_, heading)) => {
                    links.push(link(heading));
                    self.share(heading, group);
                }
                None => own_entries.extend(group.entries),
            }
        }
        own_entries.retain(|entry| entry.usage != "-h, --help");

        let mut text = help.opening;
        text.extend(own_entries.iter().map(Entry::text));

        self.text += &code_block(&format!(
            "{}\n\n{}",
            text.trim_end(),
            help.closing.trim_start()
        ));
        if !links.is_empty() {
            self.text += &format!(
                "\n{}",
                wrap(&format!("Further flags: {}.", links.join("; ")))
            );
        }
    }

    fn share(&mut self, heading: &'static str, group: Group) {
        if let Some(known) = self.shared.get(heading) {
            assert_eq!(*known, group, "the tools differ in their {heading}");
        }
        self.shared.insert(heading, group);
    }
}

fn page() -> String {
    let mut links = Vec::new();
    let mut sections = Sections::default();
    for name in tools(&help("")) {
        links.push(format!("[`{name}`](#ballast-{name})"));
        sections.add(name);
    }

    let contents = wrap(&format!("The tools are {}.", links.join(", ")));
    let mut page = format!("{INTRODUCTION}\n{contents}{}", sections.text);
    for (_, heading) in SHARED_GROUPS {
        let group = &sections.shared[heading];
        let entries: String = group.entries.iter().map(Entry::text).collect();
        page += &format!("\n## {heading}\n");
        page += &code_block(&format!("{}\n{entries}", group.heading));
    }
    page + CONNECTION_NOTES
}

fn assert_current(path: &str, page: &str) {
    if std::env::var_os("BALLAST_WRITE").is_some() {
        fs::write(path, page).unwrap();
    }
    let is_current = fs::read_to_string(path).unwrap() == page;
    assert!(is_current, "{path} is out of date: run `make commands`");
}

#[test]
fn the_page_holds_the_help_of_every_tool() {
    let page = page();
    assert!(page.contains("### ballast snapshot save\n"), "{page}");
    for flag in ["--bucket-secrets <", "--check-interval <"] {
        assert_eq!(page.matches(flag).count(), 1, "{flag}");
    }
    assert_current(PAGE, &page);
}

fn flag_row(flag: &Flag) -> String {
    let default = match (flag.default, flag.real_default()) {
        ("", None) => String::new(),
        ("", Some(meaning)) => format!(" ({meaning})"),
        (default, None) => format!(" `{default}`"),
        (default, Some(meaning)) => format!(" `{default}` ({meaning})"),
    };
    let link = flag.see.map(|page| format!(" [More]({page})"));
    let (name, meaning) = (flag.name, flag.description() + &link.unwrap_or_default());
    format!("| `--{name}` |{default} | {meaning} |\n")
}

/// Only the first table under each section's heading is generated.
#[test]
fn the_page_holds_the_help_of_every_flag() {
    let mut page = fs::read_to_string(FLAGS_PAGE).unwrap();
    for section in SECTIONS {
        let heading = format!("\n### {}\n", section.title);
        let heading = page.find(&heading).expect(&heading);
        let start = heading + page[heading..].find("\n|").unwrap() + 1;
        let end = start + page[start..].find("\n\n").unwrap() + 1;

        let rows: String = section.flags.iter().map(|flag| flag_row(flag)).collect();
        let table = format!("| flag | default | meaning |\n|---|---|---|\n{rows}");
        page.replace_range(start..end, &table);
    }
    assert_current(FLAGS_PAGE, &page);
}

/// What bash offers after the last word of `line`.
fn completions(line: &str) -> String {
    const COMPLETE: &str = r#"
        source "$1"
        read -ra COMP_WORDS <<<"ballast $2"
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        _ballast ballast "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
        echo -n "${COMPREPLY[*]}""#;

    let mut ballast = crate::binary::ballast();
    let script = ballast.args(["completion", "bash"]).output().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, script.stdout).unwrap();

    let mut bash = Command::new("bash");
    bash.args(["-c", COMPLETE, "bash"]).arg(file.path());
    String::from_utf8(bash.arg(line).output().unwrap().stdout).unwrap()
}

#[test]
fn bash_completes_the_tools_the_flags_and_their_values() {
    for (line, offered) in [
        ("--quota", "--quota-backend-bytes"),
        ("--storage-engine s", "sled"),
        ("snap", "snapshot"),
        ("archive rel", "release"),
        ("snapshot restore --bump", "--bump-revision"),
        ("rebuild --wal", "--wal-dir"),
    ] {
        assert_eq!(completions(line), offered, "{line}");
    }
}
