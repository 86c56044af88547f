//! Builds and caches the container images of the test cluster and of Ballast itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use sha2::{Digest as _, Sha256};

use crate::image::Image;
use crate::{command, paths, tools};

/// Holds a pod's namespaces.
pub const PAUSE: &str = "ballast.dev/e2e/pause:1";
/// Serves HTTP, and resolves names and fetches URLs from inside a pod.
pub const WEB: &str = "ballast.dev/e2e/web:1";
/// The image names that the chart uses for the store and the operator.
pub const STORE_REPOSITORY: &str = "ballast";
pub const OPERATOR_REPOSITORY: &str = "ballast-operator";
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The cluster's name server.
pub const COREDNS: &str = "ballast.dev/e2e/coredns:v1.14.7";

/// Writes the images every cluster needs, and returns their archives.
pub fn base() -> Result<Vec<PathBuf>> {
    let pods = tools::path("pods")?;
    let coredns = tools::path("coredns")?;
    Ok(vec![
        cached(
            "pause",
            &Image::of_program(PAUSE, &pods, &["pause"])?,
            &pods,
        )?,
        cached("web", &Image::of_program(WEB, &pods, &["web"])?, &pods)?,
        // CoreDNS binds port 53, which needs root.
        cached(
            "coredns",
            &Image::of_program(COREDNS, &coredns, &[])?.user("0:0"),
            &coredns,
        )?,
    ])
}

/// Writes the images of the store and of the operator, and returns their archives in that order.
pub fn products() -> Result<Vec<PathBuf>> {
    let product = |repository: &str, program: PathBuf| {
        // containerd expands a pod's `name:tag` to this reference.
        let reference = format!("docker.io/library/{repository}:{RELEASE}");
        let program = stripped(&program, repository)?;
        let mut image = Image::of_program(&reference, &program, &[])?;
        if repository == STORE_REPOSITORY {
            image = image.data_dir("/var/lib/ballast");
        }
        cached(repository, &image, &program)
    };
    Ok(vec![
        product(STORE_REPOSITORY, paths::server_binary())?,
        product(OPERATOR_REPOSITORY, paths::operator_binary())?,
    ])
}

/// Copies the archives of [`products`] to `<dir>/<name>-<version>.tar`, and returns those paths.
pub fn export(dir: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut exported = Vec::new();
    for (archive, name) in products()?
        .iter()
        .zip([STORE_REPOSITORY, OPERATOR_REPOSITORY])
    {
        let path = dir.join(format!("{name}-{RELEASE}.tar"));
        fs::copy(archive, &path).with_context(|| path.display().to_string())?;
        exported.push(path);
    }
    Ok(exported)
}

/// Returns a copy of the program without debug information.
fn stripped(program: &Path, name: &str) -> Result<PathBuf> {
    let folder = cache_dir(program)?;
    let copy = folder.join(name);
    if newer(&copy, program)? {
        return Ok(copy);
    }
    let temporary = folder.join(format!("{name}.new-{}", std::process::id()));
    command::stdout(
        Command::new("strip")
            .arg("--strip-debug")
            .arg("-o")
            .arg(&temporary)
            .arg(program),
    )?;
    fs::rename(&temporary, &copy)?;
    Ok(copy)
}

/// Returns the image's cached archive, after rewriting it if the program is newer.
fn cached(name: &str, image: &Image, program: &Path) -> Result<PathBuf> {
    let folder = cache_dir(program)?;
    let tag = image.reference.replace(['/', ':'], "_");
    let archive = folder.join(format!("{name}-{tag}.tar"));
    if newer(&archive, program)? {
        return Ok(archive);
    }
    image.write(&archive)?;
    Ok(archive)
}

/// Each program path has its own directory, so that one profile's image never passes for another's.
fn cache_dir(program: &Path) -> Result<PathBuf> {
    let hash = Sha256::digest(program.as_os_str().as_encoded_bytes());
    let dir = paths::cache()?.join("images").join(hex::encode(&hash[..8]));
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// Whether a file exists and was written after its source.
fn newer(file: &Path, source: &Path) -> Result<bool> {
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified());
    let source = modified(source).with_context(|| source.display().to_string())?;
    Ok(modified(file).is_ok_and(|written| written > source))
}
