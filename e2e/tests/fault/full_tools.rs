//! Runs the tools on a disk that is too small. Each must give advice, and leave no file there.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::load::requests::{key, random_bytes, write_all};
use ballast_e2e::servers::archiver::{Archive, output};
use ballast_e2e::servers::store_server::{Program, StoreServer};

/// Each command, and the end of its advice. `small` is the disk.
#[rustfmt::skip]
const CASES: [(&str, &str); 8] = [
    ("restore --from=plain.db.gz --data-dir=small/new", "put --scratch-dir on another disk"),
    ("restore --from=plain.db --data-dir=small/new", "--data-dir on another disk"),
    ("snapshot restore plain.db --data-dir=small/new", "use a larger disk"),
    ("snapshot prove plain.db --scratch-dir=small", "put --scratch-dir on another disk"),
    ("defrag --data-dir=small/member", "use a larger disk"),
    ("import plain.db --data-dir=small/new", "use a larger disk"),
    ("archive export ./archive small/new.db", "put --scratch-dir on another disk"),
    ("archive export ./archive small/new.db --scratch-dir=.", "write the snapshot to another disk"),
];

/// The mount ends with its namespace.
const ON_SMALL_DISK: &str = r#"
    mkdir -p small && mount -t tmpfs -o size=4m none small || exit
    cp -a member small || exit
    "$@" 2>&1
    echo "status $?"
    rm -r small/member
    echo "left: [$(find small -type f -size +0)]"
"#;

#[tokio::test]
async fn every_tool_says_once_what_to_do_about_a_full_disk() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let archive = write_backups(folder.path()).await?;

    for (arguments, advice) in CASES {
        let mut tool = Command::new("unshare");
        tool.args(["--mount", "sh", "-c", ON_SMALL_DISK, "sh"]);
        tool.arg(&archive.program).args(arguments.split(' '));
        tool.env("BALLAST_ARCHIVE_IDENTITY", archive.identity());
        let printed = stdout(tool.current_dir(&folder))?;

        let advises = printed.contains(advice) && printed.matches("too full").count() == 1;
        let fails_cleanly = !printed.contains("status 0") && printed.contains("left: []");
        ensure!(advises && fails_cleanly, "{arguments}:\n{printed}");
    }
    Ok(())
}

/// Writes an empty member, an archive of 6 MB, and its snapshot in plain and in packed form.
async fn write_backups(folder: &Path) -> Result<Archive> {
    let member = StoreServer::start(&Program::under_test()?, &[]).await?;
    let save = format!("snapshot save empty.db --endpoints={}", member.endpoint());
    for arguments in [&save, "snapshot restore empty.db --data-dir=member"] {
        let mut tool = Command::new(Program::under_test()?.path);
        stdout(tool.args(arguments.split(' ')).current_dir(folder))?;
    }

    let client = member.client()?;
    let pairs = (0..60).map(|number| (key("/", number), random_bytes(100_000)));
    write_all(&client, pairs).await?;

    std::fs::create_dir(folder.join("archive"))?;
    let archive = Archive::in_directory(&folder.join("archive"))?;
    let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
    archiver
        .wait_for_revision(client.current_revision().await?)
        .await?;
    archiver.stop().await?;

    let snapshot = folder.join("plain.db");
    let mut export = archive.command(&["archive", "export"]);
    export.arg(&snapshot);
    output(export).await?;
    stdout(Command::new("gzip").arg("--keep").arg(snapshot))?;
    Ok(archive)
}
