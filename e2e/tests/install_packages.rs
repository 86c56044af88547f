//! Tests the Debian package under systemd, and the image archives with skopeo.

use std::process::Command;

use anyhow::Result;
use ballast_e2e::command::stdout;
use ballast_e2e::debian::Debian;
use ballast_e2e::{images, paths};
use serde_json::Value;

#[test]
fn the_debian_package_runs_the_store_and_keeps_its_data_through_upgrade_and_purge() -> Result<()> {
    let debian = Debian::boot()?;
    let mut build = Command::new(paths::repository().join("server/packaging/build-deb"));
    stdout(build.arg(paths::server_binary()).arg(debian.path("/root")))?;
    let unit = |property| debian.shell(&format!("systemctl show --value -p {property} ballast"));
    let greeting = || debian.shell("etcdctl get --print-value-only greeting");

    debian.shell("dpkg --install ballast_*.deb")?;
    assert_eq!(unit("ActiveState")?, "inactive");
    let manual = debian.shell("zcat /usr/share/man/man1/ballast.1.gz")?;
    assert!(manual.contains(r"\fB\-\-data\-dir\fR"), "{manual}");

    debian.shell("echo ETCD_NAME=configured >>/etc/default/ballast")?;
    debian.shell("systemctl enable --now ballast")?;
    assert_eq!(unit("Type")?, "notify");
    debian.check_readme_example()?;
    assert!(debian.shell("etcdctl member list")?.contains("configured"));
    let pid = unit("MainPID")?;
    assert_eq!(debian.shell(&format!("stat -c %U /proc/{pid}"))?, "ballast");
    assert_eq!(debian.shell("stat -c %a /var/lib/ballast")?, "700");

    // `start` waits for the restart that the upgrade has queued.
    debian.shell("dpkg --install ballast_*.deb && systemctl start ballast")?;
    assert_ne!(unit("MainPID")?, pid);
    debian.shell("grep -x ETCD_NAME=configured /etc/default/ballast")?;
    assert_eq!(greeting()?, "hello");

    debian.shell("dpkg --purge ballast")?;
    assert_eq!(unit("ActiveState")?, "inactive");
    assert!(!debian.path("/etc/default/ballast").exists());
    debian.shell("dpkg --install ballast_*.deb && systemctl start ballast")?;
    assert_eq!(greeting()?, "hello");
    Ok(())
}

#[test]
fn an_image_archive_is_valid_for_docker_and_as_an_oci_layout() -> Result<()> {
    let output = tempfile::tempdir()?;
    let archives = images::export(output.path())?;
    assert_eq!(archives.len(), 2);
    for (archive, name) in archives.iter().zip(["ballast", "ballast-operator"]) {
        let (archive, tag) = (archive.display(), images::RELEASE);
        for source in [
            format!("docker-archive:{archive}:{name}:{tag}"),
            format!("oci-archive:{archive}:{tag}"),
        ] {
            // Copying verifies every digest.
            let copy = tempfile::tempdir()?;
            let destination = format!("dir:{}", copy.path().display());
            stdout(Command::new("skopeo").args(["copy", &source, &destination]))?;
            let config =
                stdout(Command::new("skopeo").args(["inspect", "--config", &destination]))?;
            let config: Value = serde_json::from_str(&config)?;
            assert_eq!(
                config["config"]["Entrypoint"][0],
                format!("/usr/local/bin/{name}")
            );
        }
    }
    Ok(())
}
