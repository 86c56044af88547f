//! Runs the shipped programs with glibc 2.34, the oldest that a release supports.
//!
//! Not here: the images, which bring their own C library.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::progress::Progress;
use ballast_packaging::RELEASE;
use ballast_testkit::dynamic::Session;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use serde_json::json;

use crate::support::{make, refusal};

/// A command that starts the program with the old loader and the old libraries.
fn with_oldest_glibc(program: &Path) -> Result<Command> {
    let mut loader = tools::prebuilt::oldest_loader(&Progress::new())?;
    // A missing function then fails the start, even if the test never calls that function.
    loader.env_clear().env("LD_BIND_NOW", "1").arg(program);
    Ok(loader)
}

#[test]
fn each_program_starts_and_loads_no_library_of_this_machine() -> Result<()> {
    let cache = paths::cache()?.display().to_string();
    for program in [
        paths::server_binary(),
        paths::operator_binary(),
        paths::plugin_binary(),
    ] {
        let version = stdout(with_oldest_glibc(&program)?.arg("--version"))?;
        assert!(version.contains(RELEASE), "{version}");

        let loaded = stdout(with_oldest_glibc(&program)?.env("LD_TRACE_LOADED_OBJECTS", "1"))?;
        assert!(loaded.contains("libc.so.6 =>"), "{loaded}");
        for library in loaded.lines().filter(|line| line.contains("=>")) {
            assert!(library.contains(&cache), "{loaded}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_server_stores_a_key() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = local_url(free_port());
    let mut command = with_oldest_glibc(&paths::server_binary())?;
    command
        .arg("--data-dir")
        .arg(folder.path().join("data"))
        .args(listen_flags(&url, &local_url(free_port())));
    let mut server = ServerProcess::spawn(&mut command)?;
    server.wait_for_log(READY).await?;

    let session = Session::at(&url)?;
    session.call("KV/Put", json!({"key": "greeting"})).await?;
    let read = session.call("KV/Range", json!({"key": "greeting"})).await?;
    assert_eq!(read["count"], "1");
    Ok(())
}

#[test]
fn a_release_refuses_a_program_that_the_old_loader_refuses() -> Result<()> {
    // Both the function arc4random and packed relocations came with glibc 2.36.
    for (status, flag) in [
        ("arc4random()", "-O0"),
        ("0", "-Wl,-z,pack-relative-relocs"),
    ] {
        let folder = tempfile::tempdir()?;
        let file = |name: &str| folder.path().join(name);
        symlink(paths::server_binary().canonicalize()?, file("ballast"))?;
        symlink(file("ballast"), file("ballast-operator"))?;

        let source = format!("#include <stdlib.h>\nint main(void) {{ return {status}; }}\n");
        fs::write(file("main.c"), source)?;
        let mut compile = Command::new("cc");
        compile.args(["main.c", flag, "-o", "kubectl-ballast"]);
        stdout(compile.current_dir(&folder))?;

        let said = refusal(&mut with_oldest_glibc(&file("kubectl-ballast"))?)?;
        assert!(said.contains("version `GLIBC_"), "{said}");

        let mut release = make("release-programs", folder.path())?;
        release.arg(format!("RELEASE={}", file("release").display()));
        let said = refusal(release.env("BALLAST_BIN", file("ballast")))?;
        assert!(said.contains("kubectl-ballast needs glibc 2.36"), "{said}");
        assert!(!file("release").exists());
    }
    Ok(())
}
