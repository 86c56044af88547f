//! Restored members beside those of the previous release.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::command;
use ballast_e2e::servers::released::{self, PREVIOUS};
use ballast_e2e::servers::store_server::Program;
use serde_json::json;

use super::Mixed;

const STOPPED: &str = "data mismatch; this member serves no keys";

/// Two backups of one revision, with different values.
async fn backups(folder: &Path) -> Result<[PathBuf; 2]> {
    let (tree, files) = (
        Program::under_test()?,
        ["one", "other"].map(|name| folder.join(name)),
    );
    for file in &files {
        let source = Mixed::start(&[&tree], &[]).await?;
        let put = json!({"key": "from", "value": file});
        source.call(0, "KV/Put", put).await?;

        let mut save = Command::new(&tree.path);
        save.args([
            "snapshot",
            "save",
            "--endpoints",
            &source.members[0].endpoint(),
        ]);
        command::stdout(save.env_clear().arg(file))?;
    }
    Ok(files)
}

impl Mixed {
    /// Restores a member by this program's command, and starts it.
    fn restore(&mut self, index: usize, program: &Program, file: &Path) -> Result<()> {
        let initial = self.initial_cluster();
        let member = &mut self.members[index];

        // Releases before 0.7.0 keep the revision by default, and later ones raise it.
        let mut restore = Command::new(&program.path);
        restore
            .args(["snapshot", "restore", "--bump-revision=0"])
            .arg(file);
        restore.args([
            "--name",
            &member.config().name,
            "--initial-cluster",
            &initial,
        ]);
        restore.args(["--initial-advertise-peer-urls", &member.peer_url()]);
        command::stdout(restore.arg("--data-dir").arg(member.data_dir()))?;
        member.spawn()
    }
}

#[tokio::test]
async fn a_late_founder_of_another_release_joins_only_with_the_same_backup() -> Result<()> {
    let earlier = released::server(PREVIOUS)?;
    let (tree, folder) = (Program::under_test()?, tempfile::tempdir()?);
    let [right, wrong] = backups(folder.path()).await?;

    for (majority, late) in [(&earlier, &tree), (&tree, &earlier)] {
        let mut cluster = Mixed::prepare(&[majority, majority, late], &[])?;
        cluster.restore(0, majority, &right)?;
        cluster.restore(1, majority, &right)?;
        cluster.make_leader(0).await?;
        cluster.call(0, "KV/Put", json!({"key": "before"})).await?;

        cluster.restore(2, late, &wrong)?;
        let witness = if late.path == tree.path { 2 } else { 0 };
        cluster
            .wait_for_log(witness, "differs in its initial data", 1)
            .await?;
        cluster.assert_never_served(2);
        for index in [0, 1] {
            cluster
                .call(index, "KV/Put", json!({"key": "after"}))
                .await?;
            ensure!(!cluster.members[index].log().contains(STOPPED));
        }

        cluster.members[2].kill()?;
        std::fs::remove_dir_all(cluster.members[2].data_dir())?;
        cluster.restore(2, late, &right)?;
        cluster.wait_until_equal().await?;
    }
    Ok(())
}
