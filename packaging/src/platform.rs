//! Describes the architecture that an image is for, and finds the libraries of its programs.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// An architecture, with its files and tools. For a foreign one, `packaging/cross` provides them.
#[derive(Clone, Debug, clap::Args)]
pub struct Platform {
    /// The images' architecture, such as arm64.
    #[arg(long = "arch", default_value = native_architecture())]
    pub(crate) architecture: String,
    /// The root of a system of that architecture.
    #[arg(long, env = "BALLAST_SYSROOT", default_value = "/")]
    sysroot: PathBuf,
    /// The QEMU that runs its programs.
    #[arg(long, env = "BALLAST_EMULATOR")]
    emulator: Option<PathBuf>,
    /// The strip that reads its programs.
    #[arg(long, env = "BALLAST_STRIP", default_value = "strip")]
    strip: PathBuf,
}

impl Platform {
    /// This machine.
    pub fn native() -> Self {
        Self {
            architecture: native_architecture().to_owned(),
            sysroot: "/".into(),
            emulator: None,
            strip: "strip".into(),
        }
    }

    /// Where this machine has the file that the platform knows as `path`.
    pub(crate) fn file(&self, path: &Path) -> PathBuf {
        self.sysroot.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The program without its debug information.
    pub(crate) fn stripped(&self, program: &Path) -> Result<Vec<u8>> {
        let dir = tempfile::tempdir()?;
        let copy = dir.path().join("stripped");
        let mut strip = Command::new(&self.strip);
        stdout(strip.args(["--strip-debug", "-o"]).arg(&copy).arg(program))?;
        Ok(fs::read(copy)?)
    }

    /// The shared libraries of a program, its loader among them, as the platform names them.
    pub(crate) fn shared_libraries(&self, program: &Path) -> Result<Vec<PathBuf>> {
        if !is_elf(program)? {
            return Ok(Vec::new());
        }
        let mut readelf = Command::new("readelf");
        let headers = stdout(readelf.arg("-hl").arg(program).env("LC_ALL", "C"))?;
        let field = |name| {
            headers
                .lines()
                .find_map(|line| Some(line.split_once(name)?.1.trim()))
        };
        let built_for = match field("Machine:") {
            Some("Advanced Micro Devices X86-64") => "amd64",
            Some("AArch64") => "arm64",
            _ => native_architecture(),
        };
        ensure!(
            built_for == self.architecture,
            "{} is built for {built_for}, but the image is for {}",
            program.display(),
            self.architecture
        );
        match field("interpreter:") {
            Some(loader) => self.ask_loader(Path::new(loader.trim_end_matches(']')), program),
            None => Ok(Vec::new()),
        }
    }

    /// Does what ldd does, which knows only this machine's loader.
    fn ask_loader(&self, loader: &Path, program: &Path) -> Result<Vec<PathBuf>> {
        let mut list = match &self.emulator {
            Some(emulator) => {
                let mut qemu = Command::new(emulator);
                qemu.arg("-L").arg(&self.sysroot).arg(self.file(loader));
                qemu
            }
            None => Command::new(loader),
        };
        let list = stdout(list.arg("--list").arg(program))?;
        // A library's line is `name => /path (address)`.
        let libraries = list.lines().filter_map(|line| {
            let (name, found) = line.trim().split_once(" => ")?;
            let (path, _address) = found.rsplit_once(' ')?;
            (Path::new(name) != loader).then(|| path.into())
        });
        Ok(libraries.chain([loader.to_owned()]).collect())
    }
}

/// This machine's architecture, as images name it.
pub fn native_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn is_elf(program: &Path) -> Result<bool> {
    let mut magic = Vec::new();
    File::open(program)
        .and_then(|file| file.take(4).read_to_end(&mut magic))
        .with_context(|| program.display().to_string())?;
    Ok(magic == b"\x7fELF")
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("failed to start {}", command.get_program().display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {errors}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_of_another_architecture_is_refused() {
        let platform = Platform {
            architecture: "other".to_owned(),
            ..Platform::native()
        };
        let error = platform
            .shared_libraries(Path::new("/usr/bin/env"))
            .unwrap_err();
        let native = native_architecture();
        assert_eq!(
            error.to_string(),
            format!("/usr/bin/env is built for {native}, but the image is for other")
        );
    }
}
