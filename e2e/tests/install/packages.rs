//! Tests the Debian package under systemd, its alert rules, and the image archives with skopeo.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::debian::Debian;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::images;
use ballast_e2e::servers::archiver::IDENTITY;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_packaging::{RELEASE, etcd_image};
use serde_json::Value;

use crate::support::{
    C_LIBRARY_NOTICES, OPERATOR_NOTICES, SERVER_NOTICES, Unpacked, assert_notices,
};

const ARCHIVE: &str = "/srv/archive";
const KEY: &str = "/etc/ballast/archive.key";

#[test]
fn the_debian_package_runs_the_store_and_keeps_its_data_through_upgrade_and_purge() -> Result<()> {
    let debian = Debian::boot()?;
    let mut build = Command::new(paths::repository().join("packaging/deb/build"));
    stdout(build.arg(paths::server_binary()).arg(debian.path("/root")))?;
    let unit = |property| debian.shell(&format!("systemctl show --value -p {property} ballast"));
    let greeting = || debian.shell("etcdctl get --print-value-only greeting");

    debian.shell("dpkg --install ballast_*.deb")?;
    assert_eq!(unit("ActiveState")?, "inactive");
    let manual = debian.shell("zcat /usr/share/man/man1/ballast.1.gz")?;
    assert!(manual.contains(r"\fB\-\-data\-dir\fR"), "{manual}");
    assert!(manual.contains("holds the member's data"), "{manual}");
    debian.shell("grep -q -e --data-dir /usr/share/bash-completion/completions/ballast")?;

    debian.shell("echo ETCD_NAME=configured >>/etc/default/ballast")?;
    debian.shell("systemctl enable --now ballast")?;
    assert_eq!(unit("Type")?, "notify");
    debian.check_store()?;
    assert!(debian.shell("etcdctl member list")?.contains("configured"));
    let pid = unit("MainPID")?;
    assert_eq!(debian.shell(&format!("stat -c %U /proc/{pid}"))?, "ballast");
    assert_eq!(debian.shell("stat -c %a /var/lib/ballast")?, "700");

    the_archiver_starts_once_it_is_configured(&debian)?;
    let archiver_pid = archiver_unit(&debian, "MainPID")?;

    // `start` waits for the restart that the upgrade has queued.
    debian.shell("dpkg --install ballast_*.deb && systemctl start ballast ballast-archive")?;
    assert_ne!(unit("MainPID")?, pid);
    assert_ne!(archiver_unit(&debian, "MainPID")?, archiver_pid);
    debian.shell("grep -x ETCD_NAME=configured /etc/default/ballast")?;
    assert_eq!(greeting()?, "hello");

    debian.shell("dpkg --purge ballast")?;
    assert_eq!(unit("ActiveState")?, "inactive");
    assert_eq!(archiver_unit(&debian, "ActiveState")?, "inactive");
    assert!(!debian.path("/etc/default/ballast").exists());
    assert!(!debian.path("/etc/default/ballast-archive").exists());
    debian.shell("dpkg --install ballast_*.deb && systemctl start ballast")?;
    assert_eq!(greeting()?, "hello");

    // The archive has outlived the purge too.
    debian.shell("systemctl stop ballast && rm -r /var/lib/ballast/default")?;
    debian.shell(&format!(
        "runuser -u ballast -- ballast restore --from {ARCHIVE} --identity {KEY} \
         --take-over --data-dir /var/lib/ballast/default && systemctl start ballast"
    ))?;
    assert_eq!(debian.shell("etcdctl get --print-value-only later")?, "too");
    Ok(())
}

fn archiver_unit(debian: &Debian, property: &str) -> Result<String> {
    debian.shell(&format!(
        "systemctl show --value -p {property} ballast-archive"
    ))
}

fn the_archiver_starts_once_it_is_configured(debian: &Debian) -> Result<()> {
    debian.shell("systemctl enable --now ballast-archive")?;
    assert_eq!(archiver_unit(debian, "Result")?, "exec-condition");
    assert_eq!(
        debian.shell("stat -c %a /etc/default/ballast-archive")?,
        "600"
    );

    debian.shell(&format!(
        "install -d -o ballast -m 700 {ARCHIVE}
         echo {IDENTITY} | install -D -g ballast -m 640 /dev/stdin {KEY}
         echo BALLAST_ARCHIVE_TO={ARCHIVE} >>/etc/default/ballast-archive
         echo BALLAST_ARCHIVE_IDENTITY={KEY} >>/etc/default/ballast-archive
         systemctl start ballast-archive"
    ))?;
    let pid = archiver_unit(debian, "MainPID")?;
    assert_eq!(debian.shell(&format!("stat -c %U /proc/{pid}"))?, "ballast");
    let get = |path: &str| {
        debian.shell(&format!(
            r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/2382
               printf "GET {path} HTTP/1.0\r\n\r\n" >&3; sed "1,/^\r$/d" <&3'"#
        ))
    };
    let state_with = |what: &str, holds: &dyn Fn(&Value) -> bool| {
        wait_for_blocking(what, TIMEOUT, || {
            let state: Value = serde_json::from_str(&get("/state")?)?;
            ensure!(holds(&state), "{state}");
            Ok(Some(state))
        })
    };
    let proved = state_with("a proof", &|state| !state["lastProof"].is_null())?;
    assert_eq!(proved["lastProof"]["outcome"], "Passed", "{proved}");
    debian.shell(&format!(
        "ls {ARCHIVE}/*/base/*.age && etcdctl put later too"
    ))?;
    state_with("the put is archived", &|state| {
        state["revision"].as_i64() > proved["revision"].as_i64()
    })?;

    let metrics = get("/metrics")?;
    let rules = fs::read_to_string(debian.path("/usr/share/ballast/archive-alerts.yaml"))?;
    let words = rules.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    for name in words.filter(|word| word.starts_with("ballast_archive_")) {
        assert!(metrics.contains(&format!("\n{name}")), "{name}: {metrics}");
    }
    Ok(())
}

#[test]
fn the_archivers_alerts_fire_when_they_should() -> Result<()> {
    let tests = paths::repository().join("e2e/tests/install/archive_alerts_test.yaml");
    let mut promtool = Command::new(tools::prebuilt::promtool()?);
    stdout(promtool.args(["test", "rules"]).arg(tests)).map(drop)
}

#[test]
fn an_image_archive_is_valid_for_docker_and_as_an_oci_layout_and_runs() -> Result<()> {
    let output = tempfile::tempdir()?;
    let archives = images::export(output.path())?;
    let (etcd, etcd_tag) = (format!("{}/etcd", etcd_image::REGISTRY), etcd_image::tag());
    let expected = [
        ("ballast", RELEASE, "Entrypoint", "ballast"),
        (
            "ballast-operator",
            RELEASE,
            "Entrypoint",
            "ballast-operator",
        ),
        (&etcd, &etcd_tag, "Cmd", "etcd"),
        (&etcd, &format!("{etcd_tag}-shell"), "Cmd", "etcd"),
    ];
    assert_eq!(archives.len(), expected.len());
    for (archive, (name, tag, field, program)) in archives.iter().zip(expected) {
        let archive = archive.display();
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
                config["config"][field][0],
                format!("/usr/local/bin/{program}")
            );
        }
    }

    each_image_has_the_notices_of_its_contents(&archives)?;
    a_script_for_etcd_runs_in(&archives[3])
}

fn each_image_has_the_notices_of_its_contents(archives: &[PathBuf]) -> Result<()> {
    let etcdctl = ["spf13/cobra", "The Go Authors"];
    let shell = ["doc/bash/copyright", "doc/coreutils/copyright"];
    let expected: [&[&[&str]]; 4] = [
        &[C_LIBRARY_NOTICES, SERVER_NOTICES],
        &[C_LIBRARY_NOTICES, OPERATOR_NOTICES],
        &[C_LIBRARY_NOTICES, SERVER_NOTICES, &etcdctl],
        &[C_LIBRARY_NOTICES, SERVER_NOTICES, &etcdctl, &shell],
    ];

    for (archive, groups) in archives.iter().zip(expected) {
        assert_notices(&Unpacked::open(archive)?.notices()?, groups);
    }
    Ok(())
}

/// Runs `etcd_script.sh` in the image's file system, with its own network and processes.
fn a_script_for_etcd_runs_in(archive: &Path) -> Result<()> {
    let image = Unpacked::open(archive)?;
    let environment: Vec<String> = serde_json::from_value(image.config["config"]["Env"].clone())?;
    // A container runtime would provide these.
    let enter = "ip link set lo up && mount --mkdir -t proc proc proc && \
                 mkdir dev etc && : >dev/null && echo 127.0.0.1 localhost >etc/hosts && \
                 exec chroot . env -i \"$@\"";
    let mut container = Command::new("unshare");
    container
        .current_dir(image.root())
        .args([
            "--mount",
            "--net",
            "--pid",
            "--kill-child",
            "sh",
            "-c",
            enter,
            "sh",
        ])
        .args(environment)
        .args(["/bin/bash", "-c", include_str!("etcd_script.sh")]);
    stdout(&mut container).map(drop)
}
