//! Builds the images that stand in for etcd's, with `etcd`, `etcdctl` and `etcdutl` on the PATH.
//!
//! Like etcd's image, they have no entrypoint and run as root, because kubeadm's keys and data
//! directory belong to root.

use std::path::Path;

use anyhow::Result;
use ballast_api::API_VERSION;

use crate::RELEASE;
use crate::image::Image;
use crate::platform::Platform;

/// kubeadm's `imageRepository`, to which it appends `/etcd`.
pub const REGISTRY: &str = "ballast.dev";

/// The programs that start and backup scripts commonly use. Every Debian system has them.
const SHELL_PROGRAMS: &str = "\
    awk basename bash cat chmod chown cp cut date df dirname du echo env find getent grep gzip \
    head hostname id ln ls mkdir mktemp mv rm sed seq sh sha256sum sleep sort stat tail tar tee \
    test timeout touch tr wc xargs";

/// A single member then moves by changing its image.
const ADOPT: &str = "ETCD_ADOPT_ETCD_DATA=true";

/// What a kubeadm machine copies out of the image to move and archive its store: name, text, mode.
const KUBEADM_FILES: [(&str, &str, u32); 3] = [
    ("pod.yaml", include_str!("../kubeadm/pod.yaml"), 0o644),
    ("ballast", include_str!("../kubeadm/ballast"), 0o755),
    ("alerts.yaml", include_str!("../archive-alerts.yaml"), 0o644),
];

/// Begins with the API version, because kubeadm chooses etcd's flags by the tag.
pub fn tag() -> String {
    format!("{API_VERSION}-ballast.{RELEASE}")
}

pub fn plain(platform: &Platform, server: &Path, etcdctl: &Path) -> Result<Image> {
    let mut image =
        Image::for_platform(platform, &format!("{REGISTRY}/etcd:{}", tag())).user("0:0");
    image.add_stripped_program("/usr/local/bin/ballast", server)?;
    image.add_program("/usr/local/bin/etcdctl", etcdctl)?;
    image.add_link("/usr/local/bin/etcd", "ballast");
    image.add_link("/usr/local/bin/etcdutl", "ballast");
    for (name, text, mode) in KUBEADM_FILES {
        let text = text.replace("STAND_IN_IMAGE", &image.reference);
        image.add_text(&format!("/usr/share/ballast-archive/{name}"), text, mode);
    }
    image.environment.push(ADOPT);
    image.command = vec!["/usr/local/bin/etcd".to_owned()];
    image.working_dir = "/var/lib/etcd";
    Ok(image.data_dir("/var/lib/etcd"))
}

pub fn with_shell(platform: &Platform, server: &Path, etcdctl: &Path) -> Result<Image> {
    let mut image = plain(platform, server, etcdctl)?;
    image.reference.push_str("-shell");
    for name in SHELL_PROGRAMS.split(' ') {
        let path = Path::new("/usr/bin").join(name);
        image.add_program(&path, &platform.file(&path))?;
    }
    image.add_link("/bin", "usr/bin");
    image.environment = vec![
        "PATH=/usr/local/bin:/usr/bin",
        "ETCD_SNAP_DB_PLACEHOLDER=true",
        ADOPT,
    ];
    Ok(image)
}
