//! Times a restore from the archive. etcd has no archive, so only `--other` gives a ratio.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use ballast_e2e::servers::archiver::Archive;
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait;

use super::long_operations::{QUOTA, Stored, fill, restore_and_start};
use crate::archive::far_bucket::FarBucket;
use crate::pods::Pods;
use crate::table::{Metric, Results, Samples};

pub(crate) const ROW: &str = "replay";

/// Describes the row on the results page.
pub(crate) const METHOD: &str = "\
An archiver follows an empty member while 200,000 pods of 4 KB are written three times
(`replay-writes`). The encrypted archive is then restored until a new member serves all pods: from a
folder (`replay-folder`), and from a bucket that is 50 ms away (`replay-far`).";

const PODS: u64 = 200_000;
const DELAY: Duration = Duration::from_millis(50);

pub(crate) async fn run(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    if program.is_etcd() {
        return Ok(Results::new());
    }
    let pods = Pods::new((PODS / divide).max(1_000));
    let folder = tempfile::tempdir()?;
    let mut near = Archive::in_directory(folder.path())?;
    near.program.clone_from(&program.path);

    let member = StoreServer::start(program, &[flags, &[QUOTA]].concat()).await?;
    let mut archiver = near.start(&member.endpoint(), &["--no-proofs"])?;
    archiver.wait_for_revision(1).await?;
    let started = wait::now();
    fill(&member, &pods).await?;
    let written = Samples::of(Metric::Seconds, started.elapsed().as_secs_f64());
    archiver
        .wait_for_revision(member.client()?.current_revision().await?)
        .await?;
    drop((archiver, member));

    let bucket = FarBucket::default();
    upload(&bucket, folder.path(), "")?;
    let mut far = bucket.serve(DELAY).await?;
    far.program.clone_from(&program.path);

    let mut results = vec![("replay-writes", written)];
    for (name, archive) in [("replay-folder", near), ("replay-far", far)] {
        let restored = StoreServer::prepare(program, &[QUOTA])?;
        let restoring = archive.restore_command(&restored);
        let samples = restore_and_start(restoring, restored, Stored::of(&pods)).await?;
        results.push((name, samples));
    }
    Ok(results)
}

/// Copies the files below `folder` into the bucket, under `prefix`.
fn upload(bucket: &FarBucket, folder: &Path, prefix: &str) -> Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let key = format!("{prefix}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            upload(bucket, &entry.path(), &format!("{key}/"))?;
        } else {
            bucket.put(&key, std::fs::read(entry.path())?.into());
        }
    }
    Ok(())
}
