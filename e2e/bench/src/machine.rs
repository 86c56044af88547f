//! Describes the build and the hardware that a measurement ran on.

use std::fs::read_to_string;
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_e2e::host::command;
use ballast_e2e::servers::store_server::Program;

use crate::cost::{MIB, number_after};

/// Describes the server's build, its extra flags and this machine, as part of a sentence.
pub(crate) fn describe(server: &Program, flags: &[String]) -> Result<String> {
    let mut build = match version_line(server, "Build: ")? {
        Some(profile) => format!("Ballast's `{profile}` build"),
        None => "a Ballast build of unknown profile".to_owned(),
    };
    if !flags.is_empty() {
        build += &format!(" (`{}`)", flags.join(" "));
    }
    let cores = std::thread::available_parallelism()?;
    let cpu_info = read_to_string("/proc/cpuinfo")?;
    let model = cpu_info
        .lines()
        .find_map(|line| line.strip_prefix("model name\t: "))
        .unwrap_or(std::env::consts::ARCH);
    let gib = number_after(&read_to_string("/proc/meminfo")?, "MemTotal:")? as f64 / MIB;
    let mounts = command::stdout(
        Command::new("df")
            .arg("--output=fstype")
            .arg(std::env::temp_dir()),
    )?;
    let file_system = mounts.lines().nth(1).context("df named no file system")?;
    Ok(format!(
        "{build} on {cores} cores ({model}), {gib:.0} GiB of memory and {file_system}"
    ))
}

/// Returns the version that etcd reports, such as `3.7.3`.
pub(crate) fn etcd_version(etcd: &Program) -> Result<String> {
    version_line(etcd, "etcd Version: ")?.context("etcd printed no version")
}

/// What follows `start` in a line of the program's `--version`.
fn version_line(program: &Program, start: &str) -> Result<Option<String>> {
    let text = command::stdout(Command::new(&program.path).arg("--version"))?;
    let rest = text.lines().find_map(|line| line.strip_prefix(start));
    Ok(rest.map(str::to_owned))
}
