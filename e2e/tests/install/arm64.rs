//! Builds for arm64 on an amd64 machine, and runs the programs, package and images under QEMU.
//!
//! `BALLAST_ARM64_BIN` names a server that is already built, with the other programs beside it.
//! Not here: receiving a snapshot. The server then executes itself, which it can do only in the
//! namespace of [`with_emulator`], and the members of a cluster run outside that namespace.

#![cfg(target_arch = "x86_64")]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Result;
use ballast_api::etcdserverpb as pb;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{packages, paths};
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::Program;
use ballast_packaging::{RELEASE, etcd_image};

use crate::support::{C_LIBRARY_NOTICES, Registry, Unpacked, assert_notices, make};

const QEMU: &str = "qemu-aarch64-static";
/// A script beside the programs, which runs the server under QEMU.
const EMULATED: &str = "ballast-emulated";
/// A script beside the programs, which runs its arguments under QEMU.
const EMULATOR: &str = "emulator";
const START_TIMEOUT: Duration = Duration::from_mins(2);

/// The folder of the programs for arm64.
static PROGRAMS: LazyLock<PathBuf> = LazyLock::new(|| build().expect("the build for arm64"));

fn build() -> Result<PathBuf> {
    let folder = paths::cache()?.join("cross/arm64/programs");
    let built = std::env::var_os("BALLAST_ARM64_BIN").map(|server| ("BALLAST_BIN", server));
    stdout(make("programs", &folder)?.arg("ARCH=arm64").envs(built))?;

    let sysroot = stdout(cross().args(["printenv", "BALLAST_SYSROOT"]))?;
    let emulator = format!("{QEMU} -L '{}'", sysroot.trim());
    let server = format!("{emulator} '{}/ballast'", folder.display());
    for (name, command) in [(EMULATOR, emulator), (EMULATED, server)] {
        let script = folder.join(name);
        fs::write(&script, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    }
    Ok(folder)
}

/// A command that runs its further arguments where the kernel hands programs for arm64 to QEMU, so
/// that the server can execute itself. Since Linux 6.7, a user namespace can have a `binfmt_misc`
/// of its own, which leaves the machine's unchanged.
fn with_emulator() -> Command {
    // The rule matches the field `e_machine`, at byte 18 of an ELF file.
    let script = r#"
        table=/proc/sys/fs/binfmt_misc
        mount -t binfmt_misc none $table || { echo 'this test needs Linux 6.7' >&2; exit 1; }
        printf ':arm64:M:18:%s::%s:' '\xb7\x00' "$0" > $table/register
        exec "$@"
    "#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", script]);
    command.arg(PROGRAMS.join(EMULATOR));
    command
}

fn cross() -> Command {
    let mut cross = Command::new(paths::repository().join("packaging/cross"));
    cross.arg("arm64");
    cross
}

#[test]
fn no_program_needs_a_newer_glibc_than_a_release_promises() -> Result<()> {
    let programs = ["ballast", "ballast-operator", "kubectl-ballast"];
    let mut check = Command::new(paths::repository().join("packaging/glibc-floor"));
    stdout(check.args(programs.map(|name| PROGRAMS.join(name)))).map(drop)
}

#[test]
fn the_data_of_every_release_opens() -> Result<()> {
    let output = with_emulator()
        .arg("cargo")
        .args(["test", "--locked", "--workspace", "--test", "released"])
        .current_dir(paths::repository())
        .env("BALLAST_TEST_SERVER", PROGRAMS.join(EMULATED))
        .output()?;
    let [report, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{report}{errors}");
    Ok(())
}

#[tokio::test]
async fn a_member_joins_two_native_ones_leads_them_and_leaves_data_that_they_can_open() -> Result<()>
{
    let (emulated, native) = (
        Program::other(&PROGRAMS.join(EMULATED))?,
        Program::under_test()?,
    );
    // QEMU translates code when it first runs, and that pause must not cause an election.
    let setup = Setup::new(native.clone(), &["--election-timeout=5000"]);
    let mut members = Members::start(setup, 2).await?;
    write_and_compare(&members, 0, "before").await?;

    let new = members.add_unstarted(true).await?;
    members.all[new].server.set_program(&emulated);
    members.all[new].server.spawn()?;
    members.promote(new).await?;
    members.wait_healthy(START_TIMEOUT).await?;
    write_and_compare(&members, new, "following").await?;

    members.move_leader(new).await?;
    members.wait_healthy(START_TIMEOUT).await?;
    assert_eq!(members.leader().await?, new);
    write_and_compare(&members, 0, "leading").await?;

    members.all[new].kill()?;
    members.all[new].server.set_program(&native);
    members.all[new].server.spawn()?;
    members.wait_healthy(START_TIMEOUT).await?;
    write_and_compare(&members, new, "moved").await
}

/// Writes through one member, and checks that all members then have the same history.
async fn write_and_compare(members: &Members, through: usize, prefix: &str) -> Result<()> {
    let mut client = members.client(through)?;
    for number in 0..100 {
        let put = pb::PutRequest {
            key: format!("{prefix}/{number}").into(),
            value: prefix.repeat(number * 10).into(),
            ..Default::default()
        };
        client.kv.put(put).await?;
    }
    let mut states = Vec::new();
    for mut client in members.clients()? {
        // A linearizable read, after which the member has applied every put.
        client.check_health().await?;
        let response = client
            .maintenance
            .hash_kv(pb::HashKvRequest { revision: 0 })
            .await?;
        let response = response.into_inner();
        states.push((response.header.map(|header| header.revision), response.hash));
    }
    assert!(
        states.iter().all(|state| *state == states[0]),
        "{prefix}: {states:?}"
    );
    Ok(())
}

#[test]
fn the_debian_package_names_its_architecture_and_libraries_and_holds_the_server() -> Result<()> {
    let out = tempfile::tempdir()?;
    let build = |server: &Path| {
        stdout(
            make("packages-deb", out.path())?
                .arg("ARCH=arm64")
                .env("BALLAST_BIN", server),
        )
    };
    let refusal = build(&paths::server_binary()).expect_err("that server is for amd64");
    assert!(
        refusal
            .to_string()
            .contains("is not a Ballast server for arm64"),
        "{refusal}"
    );

    build(&PROGRAMS.join("ballast"))?;
    let package = format!("ballast_{RELEASE}_arm64.deb");
    let dpkg = |action: &str, argument: &str| {
        stdout(
            Command::new("dpkg-deb")
                .args([action, &package, argument])
                .current_dir(&out),
        )
    };
    assert_eq!(dpkg("--field", "Architecture")?, "arm64\n");
    let depends = dpkg("--field", "Depends")?;
    let names: Vec<_> = depends
        .split(',')
        .filter_map(|one| one.split_whitespace().next())
        .collect();
    assert_eq!(names, ["adduser", "libc6", "libgcc-s1"]);
    dpkg("--extract", "root")?;
    let server = out.path().join("root/usr/bin/ballast");
    let version = stdout(cross().arg(QEMU).arg(server).arg("--version"))?;
    assert!(version.contains(RELEASE), "{version}");
    Ok(())
}

#[test]
fn after_one_push_each_architecture_pulls_images_that_run() -> Result<()> {
    let (built, out) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let native = std::path::absolute(paths::server_binary())?.with_file_name("");
    symlink(native, built.path().join("amd64"))?;
    symlink(&*PROGRAMS, built.path().join("arm64"))?;
    let registry = Registry::start()?;
    let mut push = make("push", out.path())?;
    push.arg("ARCH=amd64,arm64")
        .args(registry.variables())
        .env("BALLAST_BIN", built.path().join("%/ballast"));
    stdout(&mut push)?;

    let etcd = etcd_image::tag();
    let checks = [
        (
            format!("ballast:{RELEASE}"),
            "/usr/local/bin/ballast --version",
            RELEASE,
        ),
        (
            format!("ballast-operator:{RELEASE}"),
            "/usr/local/bin/ballast-operator crds",
            "StoreCluster",
        ),
        (
            format!("etcd:{etcd}"),
            "/usr/local/bin/etcdctl version",
            "etcdctl version",
        ),
        (
            format!("etcd:{etcd}-shell"),
            "/bin/bash --version",
            "GNU bash",
        ),
    ];
    for (name, command, expected) in checks {
        for architecture in ["amd64", "arm64"] {
            let image = registry.pull(&name, architecture)?;
            assert_eq!(image.config["architecture"], architecture, "{name}");
            assert_notices(&image.notices()?, &[C_LIBRARY_NOTICES]);
            let printed = run_in(&image, command)?;
            assert!(
                printed.contains(expected),
                "{name} for {architecture}: {printed}"
            );
        }
    }
    Ok(())
}

/// Runs a command that sees no library but the image's.
fn run_in(image: &Unpacked, command: &str) -> Result<String> {
    let mut chroot = Command::new("chroot");
    chroot.arg(image.root());
    if image.config["architecture"] == "arm64" {
        fs::copy(packages::program(QEMU)?, image.root().join("qemu"))?;
        chroot.arg("/qemu");
    }
    stdout(chroot.args(command.split(' ')))
}
