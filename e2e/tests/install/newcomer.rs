//! Tests what a newcomer runs first: the first examples, and the scripts behind `make test`.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{command, paths, shell};
use ballast_e2e::kubernetes::sample;

fn write_files(root: &Path, files: &[(&str, &str)]) -> Result<()> {
    for (name, text) in files {
        let path = root.join(name);
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(path, text)?;
    }
    Ok(())
}

/// The servers have a loopback of their own, and end with the first process of their namespace.
fn run_isolated(folder: &Path, steps: &str) -> Result<String> {
    fs::write(folder.join("steps"), format!("ip link set lo up\n{steps}"))?;
    let isolated = "timeout -s KILL 90 unshare --net --pid --mount-proc --kill-child sh -eu steps";
    command::stdout(&mut shell::command(folder, isolated)?)
}

#[test]
fn the_example_after_cargo_install_stores_a_key() -> Result<()> {
    let page = fs::read_to_string(paths::repository().join("docs/install.md"))?;
    let (_, rest) = page.split_once("--path server\n").context("no example")?;
    let (start, rest) = rest.split_once("&\n").context("no server")?;
    let put = rest.lines().next().context("no client")?;

    let steps = format!("{start}&\nuntil {put}; do sleep 0.1; done");
    assert_eq!(run_isolated(tempfile::tempdir()?.path(), &steps)?, "OK\n");
    Ok(())
}

#[test]
fn members_start_again_only_with_the_count_and_the_port_of_their_data() -> Result<()> {
    let script = paths::repository().join(".ci/run-members");
    let steps = format!(
        r#"
        members='{}'
        advice() {{ "$members" --check "$@" 2>&1 | grep -o 'MEMBERS=[^:]*'; }}

        # Members that never started leave nothing that binds the next run.
        "$members" false 3 6479 || true
        "$members" ballast 3 5479 &
        until etcdctl --endpoints=127.0.0.1:5479 put key value; do sleep 0.1; done
        advice 5 5479
        advice 3 6479

        rm data-1/made-with
        advice 3 6479
        "#,
        script.display()
    );

    let printed = run_isolated(tempfile::tempdir()?.path(), &steps)?;
    let expected = "OK\nMEMBERS=3 PORT=5479\nMEMBERS=3 PORT=5479\nMEMBERS=3 PORT=2379\n";
    assert_eq!(printed, expected);
    Ok(())
}

/// The operator's scenarios run the example that `make up` prints, and so also the README's lines.
#[test]
fn the_undelete_of_the_readme_is_the_one_that_make_up_prints() -> Result<()> {
    let page = fs::read_to_string(paths::repository().join("README.md"))?;
    let commands = page.lines().filter(|line| line.starts_with("kubectl "));
    let shown: Vec<_> = commands.filter(|line| line.contains("$TENANT")).collect();
    ensure!(!shown.is_empty(), "the README shows no undelete");

    let printed = sample::first_undelete()?;
    for command in shown {
        let is_printed = printed.lines().any(|line| line == command);
        ensure!(is_printed, "`make up` does not print `{command}`");
    }
    Ok(())
}

#[test]
fn the_example_of_make_run_writes_to_its_own_store_and_never_to_the_readers_etcd() -> Result<()> {
    let page = fs::read_to_string(paths::repository().join("docs/install.md"))?;
    let command_with = |start: &str| {
        let line = page.lines().find(|line| line.starts_with(start));
        let command = line.and_then(|line| line.split('#').next());
        command.with_context(|| format!("the page has no `{start}`"))
    };
    let (run, put) = (command_with("make run")?, command_with("etcdctl ")?);

    let folder = tempfile::tempdir()?;
    let clone = paths::repository();
    for name in ["Makefile", ".ci", "e2e", "packaging"] {
        std::os::unix::fs::symlink(clone.join(name), folder.path().join(name))?;
    }
    let steps = format!(
        r#"
        own_etcd="etcdctl --endpoints=127.0.0.1:2379"
        etcd --data-dir=own &
        until $own_etcd endpoint health >&2; do sleep 0.1; done

        # The reader types the example while the store is still being compiled.
        {put} --command-timeout=1s --dial-timeout=1s || echo refused

        make run MEMBERS=3 --assume-old=packages BUILD=false 2>&1 | grep -o 'port 2379'

        {run} --assume-old=packages BUILD=true BALLAST_BIN=ballast >&2 &
        until {put}; do sleep 0.1; done
        $own_etcd get "" --prefix --count-only --write-out=fields | grep Count
        "#
    );

    let printed = run_isolated(folder.path(), &steps)?;
    assert_eq!(printed, "refused\nport 2379\nOK\n\"Count\" : 0\n");
    Ok(())
}

/// What `.ci/jobs` prints for builds and tests, with 32 cores and 128 GiB unless `files` differ.
fn jobs(files: &[(&str, &str)]) -> Result<[String; 2]> {
    let root = tempfile::tempdir()?;
    let machine = [
        ("proc/meminfo", "MemAvailable:   134217728 kB\n"),
        ("cores", "nproc() { echo 32; }\n"),
    ];
    write_files(root.path(), &[&machine, files].concat())?;

    let ask = |kind| {
        let mut script = Command::new(paths::repository().join(".ci/jobs"));
        script.env("BASH_ENV", root.path().join("cores"));
        command::stdout(script.arg(kind).arg(root.path())).map(|text| text.trim().to_owned())
    };
    Ok([ask("build")?, ask("test")?])
}

#[test]
fn the_jobs_follow_the_memory_and_the_limits_of_both_kinds_of_cgroup() -> Result<()> {
    assert_eq!(jobs(&[])?, ["", "24"]);

    let small = [("proc/meminfo", "MemAvailable:    6291456 kB\n")];
    assert_eq!(jobs(&small)?, ["3", "12"]);

    let limit_on_a_parent = [
        ("proc/self/cgroup", "0::/pod/shell\n"),
        ("sys/fs/cgroup/pod/cpu.max", "250000 100000\n"),
        ("sys/fs/cgroup/pod/shell/cpu.max", "max 100000\n"),
        ("sys/fs/cgroup/pod/shell/memory.max", "max\n"),
    ];
    assert_eq!(jobs(&limit_on_a_parent)?, ["", "6"]);

    let tiny_container = [
        ("proc/self/cgroup", "0::/\n"),
        ("sys/fs/cgroup/memory.max", "268435456\n"),
    ];
    assert_eq!(jobs(&tiny_container)?, ["1", "1"]);

    let no_limit = "9223372036854771712\n";
    let container_of_version_1 = [
        ("proc/self/cgroup", "2:memory:/c\n1:cpu,cpuacct:/c\n"),
        ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "50000\n"),
        ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
        ("sys/fs/cgroup/memory/memory.limit_in_bytes", no_limit),
    ];
    assert_eq!(jobs(&container_of_version_1)?, ["", "3"]);
    Ok(())
}

const PASSING_AND_SKIPPING: &str = r#"
    #[test] fn passes() {}
    #[test] fn skips() {
        std::fs::write(std::env::var("BALLAST_SKIPPED").unwrap(), "skips\tno IPv6\n").unwrap();
    }"#;

/// Writes these files into a package, and runs `.ci/cargo-test` with `options` on it.
fn cargo_test(package: &Path, options: &[&str], files: &[(&str, &str)]) -> Result<Output> {
    let identity = "name = \"sample\"\nversion = \"0.0.0\"\n";
    let manifest = format!("[package]\n{identity}edition = \"2024\"\n");
    let lock = format!("version = 4\n\n[[package]]\n{identity}");
    write_files(package, &[("Cargo.toml", &manifest), ("Cargo.lock", &lock)])?;
    write_files(package, files)?;

    let output = Command::new(paths::repository().join(".ci/cargo-test"))
        .args(options)
        .arg("--manifest-path")
        .arg(package.join("Cargo.toml"))
        .env("CARGO_TARGET_DIR", package.join("target"))
        .output()?;
    Ok(output)
}

#[test]
fn a_list_splits_the_tests_by_their_full_names_and_may_name_no_other() -> Result<()> {
    let package = tempfile::tempdir()?;
    let list = package.path().join("list").display().to_string();
    let tests = "#[test] fn costly() { panic!() } #[test] fn costly_no_more() {}";
    let files = [
        ("src/lib.rs", tests),
        ("tests/other.rs", "#[test] fn cheap() {}"),
        ("list", "# A comment.\n\ncostly\r\n"),
    ];

    for (option, summary) in [
        ("--without", "\n2 passed, 0 failed, 0 skipped\n"),
        ("--only", "\n0 passed, 1 failed, 0 skipped\n"),
    ] {
        let output = cargo_test(package.path(), &[option, &list], &files)?;
        ensure!(output.stdout.ends_with(summary.as_bytes()), "{output:?}");
    }

    let outdated = [("list", "costly\nrenamed\n")];
    let output = cargo_test(package.path(), &["--without", &list], &outdated)?;
    let names_it = output.stderr.ends_with(b"list:\n  renamed\n");
    ensure!(!output.status.success() && names_it, "{output:?}");
    Ok(())
}

#[test]
fn a_run_ends_with_the_tests_that_were_skipped_and_fails_with_those_that_failed() -> Result<()> {
    let package = tempfile::tempdir()?;
    let run_with = |files: &[(&str, &str)]| {
        let output = cargo_test(package.path(), &[], files)?;
        anyhow::Ok((output.status, String::from_utf8(output.stdout)?))
    };

    let (status, said) = run_with(&[("src/lib.rs", PASSING_AND_SKIPPING)])?;
    let summary = "  skips: no IPv6\n1 passed, 0 failed, 1 skipped\n";
    ensure!(status.success() && said.ends_with(summary), "{said}");

    let (status, said) = run_with(&[
        ("tests/a.rs", "#[test] fn fails() { panic!(\"the cause\") }"),
        ("tests/b.rs", "#[test] fn dies() { std::process::exit(3) }"),
    ])?;
    for part in ["the cause", "\n  fails\n", "\n  the program b of"] {
        ensure!(said.contains(part), "{said}");
    }
    let summary = "1 passed, 2 failed, 1 skipped\n";
    ensure!(!status.success() && said.ends_with(summary), "{said}");

    let (status, said) = run_with(&[("tests/a.rs", "this does not compile")])?;
    ensure!(!status.success() && said.is_empty(), "{said}");
    Ok(())
}
