//! Joins the images of several architectures in one index, from which each node pulls its own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::blob::Blob;

const MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// Unpacks archives of [`crate::image::Image`] into one OCI layout, whose only entry is their
/// index. Returns their architectures.
pub fn join(archives: &[PathBuf], layout: &Path) -> Result<Vec<String>> {
    let (mut manifests, mut architectures) = (Vec::new(), Vec::new());
    for archive in archives {
        let (manifest, architecture) =
            unpack(archive, layout).with_context(|| archive.display().to_string())?;
        ensure!(
            !architectures.contains(&architecture),
            "{} is a second image for {architecture}",
            archive.display()
        );
        manifests.push(manifest);
        architectures.push(architecture);
    }
    let index = json!({ "schemaVersion": 2, "mediaType": MEDIA_TYPE, "manifests": manifests });
    let index = Blob::of_json(&index)?;
    fs::write(layout.join(index.path()), &index.bytes)?;
    let entries = json!({ "schemaVersion": 2, "manifests": [index.descriptor(MEDIA_TYPE)] });
    fs::write(layout.join("index.json"), entries.to_string())?;
    Ok(architectures)
}

/// Returns the descriptor of the archive's manifest, and its architecture.
fn unpack(archive: &Path, layout: &Path) -> Result<(Value, String)> {
    tar::Archive::new(File::open(archive)?).unpack(layout)?;
    // Docker's format has no index.
    fs::remove_file(layout.join("manifest.json"))?;
    let entries: Value = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
    let entry = &entries["manifests"][0];
    let architecture = entry["platform"]["architecture"].as_str();
    let architecture = architecture.context("the image names no architecture")?;
    // The annotations are left out: they hold the name that the image has without a registry.
    let fields = ["mediaType", "digest", "size", "platform"].map(|key| (key, entry[key].clone()));
    Ok((Value::from_iter(fields), architecture.to_owned()))
}
