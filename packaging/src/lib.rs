//! Builds Ballast's container images from programs that are already compiled.
//!
//! `make images` writes them as archives, and the harness imports the same images into its nodes,
//! without their licence notices. The Containerfile makes equal images, which the suite
//! `install_kind` checks.
//! Not here: the Debian package (`packaging/deb`), and pushing to a registry (`packaging/push`).

mod blob;
pub mod etcd_image;
pub mod image;
pub mod index;
mod notices;
pub mod platform;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::image::Image;
use crate::platform::Platform;

/// The tag of the store's and the operator's image.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The chart's default for `store.repository`.
pub const STORE_REPOSITORY: &str = "ballast";
/// The chart's default for `image.repository`.
pub const OPERATOR_REPOSITORY: &str = "ballast-operator";

pub fn store_image(platform: &Platform, server: &Path) -> Result<Image> {
    Ok(product_image(platform, STORE_REPOSITORY, server)?.data_dir("/var/lib/ballast"))
}

pub fn operator_image(platform: &Platform, operator: &Path) -> Result<Image> {
    product_image(platform, OPERATOR_REPOSITORY, operator)
}

/// An image that runs `program`. The repository and the program in it are both called `name`.
fn product_image(platform: &Platform, name: &str, program: &Path) -> Result<Image> {
    // containerd expands a pod's `name:tag` to this reference.
    let mut image = Image::for_platform(platform, &format!("docker.io/library/{name}:{RELEASE}"));
    let inside = format!("/usr/local/bin/{name}");
    image.add_stripped_program(&inside, program)?;
    image.entrypoint.push(inside);
    Ok(image)
}

/// Writes the images of the store and the operator into `dir`, and returns their archives.
pub fn write_products(
    platform: &Platform,
    server: &Path,
    operator: &Path,
    notices_script: &Path,
    dir: &Path,
) -> Result<[PathBuf; 2]> {
    let store = store_image(platform, server)?;
    let operator = operator_image(platform, operator)?;
    Ok([
        write(store, STORE_REPOSITORY, notices_script, dir)?,
        write(operator, OPERATOR_REPOSITORY, notices_script, dir)?,
    ])
}

/// Writes the images that stand in for etcd's into `dir`, and returns their archives.
pub fn write_stand_ins(
    platform: &Platform,
    server: &Path,
    etcdctl: &Path,
    notices_script: &Path,
    dir: &Path,
) -> Result<[PathBuf; 2]> {
    let plain = etcd_image::plain(platform, server, etcdctl)?;
    let with_shell = etcd_image::with_shell(platform, server, etcdctl)?;
    Ok([
        write(plain, "ballast-etcd", notices_script, dir)?,
        write(with_shell, "ballast-etcd-shell", notices_script, dir)?,
    ])
}

fn write(mut image: Image, name: &str, notices_script: &Path, dir: &Path) -> Result<PathBuf> {
    notices::add(&mut image, notices_script)?;

    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let archive = dir.join(format!("{name}-{RELEASE}.tar"));
    image.write(&archive)?;
    Ok(archive)
}
