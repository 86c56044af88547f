//! Names the build for `--version`, and links OpenSSL so that it takes little memory when unused.
//!
//! As a shared library OpenSSL keeps 1.6 MiB resident even when unused, mostly symbol and
//! relocation tables. Static linking avoids that, if the build machine has OpenSSL's archives.
//! `OPENSSL_STATIC=0` keeps the shared library, for packages that follow a distribution's updates.
//!
//! Relocations are deliberately not packed. Only glibc 2.36 and later can load packed relocations,
//! and the server must start with glibc 2.34.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// If one of these variables is set, the crate openssl-sys decides how to link.
const OVERRIDES: [&str; 3] = ["OPENSSL_STATIC", "OPENSSL_DIR", "OPENSSL_LIB_DIR"];

fn main() {
    println!("cargo::rustc-env=BALLAST_BUILD={}", build_name());

    for name in OVERRIDES {
        println!("cargo::rerun-if-env-changed={name}");
    }
    if env::var("HOST") != env::var("TARGET") {
        return;
    }

    if OVERRIDES.iter().all(|name| env::var_os(name).is_none())
        && let Some(folder) = static_openssl()
    {
        // An exported symbol would keep the linker from dropping unused OpenSSL code.
        println!("cargo::rustc-link-arg-bins=-Wl,--exclude-libs,ALL");
        for library in ["ssl", "crypto"] {
            println!("cargo::rustc-link-lib=static:-bundle={library}");
            println!("cargo::rerun-if-changed={folder}/lib{library}.a");
        }
    }
}

/// The build's profile, by its name in docs/install.md.
fn build_name() -> String {
    if env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("-Cprofile-use")) {
        return "guided".to_owned();
    }

    // `PROFILE` says `release` for `dist` too. Only the output folder has the profile's own name.
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let builds = out.ancestors().find(|folder| folder.ends_with("build"));
    match builds.and_then(|folder| folder.parent()?.file_name()?.to_str()) {
        Some("debug") => "dev",
        Some(profile) => profile,
        None => "unknown",
    }
    .to_owned()
}

/// The folder of OpenSSL's archives, if they are installed and need nothing but the C library.
fn static_openssl() -> Option<String> {
    let folder = output("pkg-config", &["--variable=libdir", "libssl"])?;
    let needed = output("pkg-config", &["--static", "--libs-only-l", "libssl"])?;
    let stands_alone = needed
        .split_whitespace()
        .all(|library| matches!(library, "-lssl" | "-lcrypto" | "-ldl"));
    (stands_alone && Path::new(&folder).join("libssl.a").exists()).then_some(folder)
}

fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
