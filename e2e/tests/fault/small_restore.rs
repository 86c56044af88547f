//! Restores an archive of full segments with the least memory that a member may have.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::load::requests::current_revision;
use ballast_e2e::servers::archiver::{Archive, json};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};

const KEYS: u64 = 1_500;
const VALUE_BYTES: usize = 100_000;
/// The program takes half of this for its memory limit.
const ULIMIT_KIB: u64 = 256 << 10;

#[tokio::test]
async fn an_archive_that_is_larger_than_the_memory_restores() -> Result<()> {
    let (program, folder) = (Program::under_test()?, tempfile::tempdir()?);
    let mut archive = Archive::in_directory(folder.path())?;
    let member = StoreServer::start(&program, &[]).await?;
    let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
    archiver.wait_for_revision(1).await?;

    let (mut client, mut rng) = (member.client()?, StdRng::seed_from_u64(1));
    for number in 0..KEYS {
        let mut value = vec![0; VALUE_BYTES];
        rng.fill_bytes(&mut value);
        let put = pb::PutRequest {
            key: number.to_string().into(),
            value: value.into(),
            ..Default::default()
        };
        client.kv.put(put).await?;
    }
    archiver
        .wait_for_revision(current_revision(&client).await?)
        .await?;
    drop((archiver, member));

    let limited = tempfile::NamedTempFile::new()?.into_temp_path();
    let server = program.path.display();
    let script = format!("#!/bin/sh\nulimit -d {ULIMIT_KIB} && exec '{server}' \"$@\"\n");
    std::fs::write(&limited, script)?;
    std::fs::set_permissions(&limited, std::fs::Permissions::from_mode(0o700))?;
    archive.program = limited.to_path_buf();

    let successor = StoreServer::prepare(&program, &[])?;
    let restored = json(archive.restore_command(&successor)).await?;
    ensure!(restored["keys"] == KEYS, "{restored}");
    Ok(())
}
