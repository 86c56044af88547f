//! Builds and caches the container images of the test cluster and of Ballast itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use sha2::{Digest as _, Sha256};

use crate::etcd_image;
use crate::host::{command, paths, tools};
use crate::image::Image;
use crate::progress::Progress;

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
        pause()?,
        cached(&Image::of_program(WEB, &pods, &["web"])?)?,
        // CoreDNS binds port 53, which needs root.
        cached(&Image::of_program(COREDNS, &coredns, &[])?.user("0:0"))?,
    ])
}

pub fn pause() -> Result<PathBuf> {
    cached(&Image::of_program(
        PAUSE,
        &tools::path("pods")?,
        &["pause"],
    )?)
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
        cached(&image)
    };
    Ok(vec![
        product(STORE_REPOSITORY, paths::server_binary())?,
        product(OPERATOR_REPOSITORY, paths::operator_binary())?,
    ])
}

/// Writes the image that stands in for etcd's, and returns its archive.
pub fn etcd() -> Result<PathBuf> {
    cached(&etcd_image::plain(&stripped(
        &paths::server_binary(),
        STORE_REPOSITORY,
    )?)?)
}

pub fn etcd_with_shell() -> Result<PathBuf> {
    cached(&etcd_image::with_shell(&stripped(
        &paths::server_binary(),
        STORE_REPOSITORY,
    )?)?)
}

/// Copies all of Ballast's images to `<dir>/<name>-<version>.tar`, and returns those paths.
pub fn export(dir: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    tools::ensure(&["etcdctl"], &Progress::new())?;
    let archives = products()?.into_iter().chain([etcd()?, etcd_with_shell()?]);
    let names = [
        STORE_REPOSITORY,
        OPERATOR_REPOSITORY,
        "ballast-etcd",
        "ballast-etcd-shell",
    ];
    let mut exported = Vec::new();
    for (archive, name) in archives.zip(names) {
        let path = dir.join(format!("{name}-{RELEASE}.tar"));
        fs::copy(archive, &path).with_context(|| path.display().to_string())?;
        exported.push(path);
    }
    Ok(exported)
}

/// Returns a copy of the program without debug information.
fn stripped(program: &Path, name: &str) -> Result<PathBuf> {
    let folder = cache_dir(program.as_os_str().as_encoded_bytes())?;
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

/// Returns the image's cached archive, after rewriting it if one of its files is newer.
pub fn cached(image: &Image) -> Result<PathBuf> {
    let name = format!("{}.tar", image.reference.replace(['/', ':'], "_"));
    let archive = cache_dir(format!("{image:?}").as_bytes())?.join(name);
    for source in image.sources() {
        if !newer(&archive, source)? {
            image.write(&archive)?;
            break;
        }
    }
    Ok(archive)
}

/// Each key has its own directory, so that one profile's image never passes for another's.
fn cache_dir(key: &[u8]) -> Result<PathBuf> {
    let hash = Sha256::digest(key);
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
