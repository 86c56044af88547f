//! Checks the images that the Containerfile has built against those of `make images`.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::paths;
use ballast_packaging::platform::Platform;
use ballast_packaging::{RELEASE, write_products};

use super::laptop::Laptop;
use crate::support::{
    C_LIBRARY_NOTICES, OPERATOR_NOTICES, SERVER_NOTICES, Unpacked, assert_notices,
};

fn image(name: &str) -> String {
    format!("localhost/try-ballast/{name}:{RELEASE}")
}

fn unpack(laptop: &Laptop<'_>, name: &str) -> Result<Unpacked> {
    laptop.run(&format!("podman save {} >~/saved.tar", image(name)))?;
    Unpacked::open(&laptop.home.join("saved.tar"))
}

pub(super) fn the_images_are_those_of_make(laptop: &Laptop<'_>) -> Result<()> {
    let server = unpack(laptop, "ballast")?;
    let operator = unpack(laptop, "ballast-operator")?;
    assert_notices(&server.notices()?, &[SERVER_NOTICES, C_LIBRARY_NOTICES]);
    assert_notices(&operator.notices()?, &[OPERATOR_NOTICES, C_LIBRARY_NOTICES]);

    let archives = write_products(
        &Platform::native(),
        &server.root().join("usr/local/bin/ballast"),
        &operator.root().join("usr/local/bin/ballast-operator"),
        &paths::repository().join("packaging/notices"),
        &laptop.home,
    )?;
    for (built, archive) in [server, operator].iter().zip(archives) {
        assert_eq!(describe(built)?, describe(&Unpacked::open(&archive)?)?);
    }
    Ok(())
}

pub(super) fn the_server_runs_without_kubernetes(laptop: &Laptop<'_>) -> Result<()> {
    let served = laptop.run(&format!("put_and_get {}", image("ballast")))?;
    assert_eq!(served, "OK\ngreeting\nhello\n");
    Ok(())
}

/// The image's settings, and its files with their modes and owners.
fn describe(image: &Unpacked) -> Result<Vec<String>> {
    let mut find = Command::new("find");
    find.arg(image.root())
        .args(["-mindepth", "1", "-printf", "%P %M %U:%G\n"]);
    let mut lines: Vec<String> = stdout(&mut find)?.lines().map(str::to_owned).collect();
    lines.sort();
    let config = &image.config["config"];
    for setting in ["Entrypoint", "Env", "User", "WorkingDir"] {
        lines.push(format!("{setting} {}", config[setting]));
    }
    // One builder writes an empty list where the other writes none.
    lines.push(format!("Cmd {}", config["Cmd"][0]));
    Ok(lines)
}

#[test]
fn the_base_images_have_full_names_and_the_rust_of_the_clone() -> Result<()> {
    let read = |name| fs::read_to_string(paths::repository().join(name));
    let toolchain = read("rust-toolchain.toml")?;
    let channel = toolchain
        .lines()
        .find_map(|line| line.strip_prefix("channel = "));
    let version = channel.context("no channel")?.trim_matches('"');

    // Debian's Podman refuses a name without its registry.
    let containerfile = read("Containerfile")?;
    assert!(containerfile.contains(&format!("RUST_IMAGE=docker.io/library/rust:{version}-")));
    assert!(containerfile.contains("KUBECTL_IMAGE=docker.io/"));
    Ok(())
}
