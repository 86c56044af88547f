//! Tests backups that the agent compresses and encrypts, and their restores.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use ballast_archive::keys::Keys;
use ballast_operator::agent::BackupReport;

use super::{BACKUP, SAVE, Sandbox, hash, restoring, snapshot};

/// Keys whose bytes are all 1, and all 2.
pub(super) const KEY: &str =
    "AGE-SECRET-KEY-1QYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZ9K4CN";
pub(super) const OTHER_KEY: &str =
    "AGE-SECRET-KEY-1QGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQYQSZQGPQ0N3JDM";
pub(super) const FILE: &str = "backups/uid/b.db";
pub(super) const IDENTITY: &str = "--identity=~/identity --identity-secret=backup-key";

/// Takes a backup that is encrypted to `KEY`.
pub(super) fn encrypted_backup(sandbox: &Sandbox, flags: &str) -> BackupReport {
    fs::write(sandbox.path("identity"), KEY).unwrap();
    let line = format!("{BACKUP} --compress-in=~ --encrypt {IDENTITY} {flags}");
    sandbox.run(&line).unwrap();
    serde_json::from_slice(&fs::read(sandbox.path("report")).unwrap()).unwrap()
}

fn restore(sandbox: &Sandbox, flags: &str) -> Result<(), String> {
    let line = format!(
        "agent restore --ballast=~/ballast --snapshot=~/{FILE} --data-dir=~/data --scratch-dir=~ \
         --mark=m {flags}"
    );
    sandbox.run(&line).map_err(|error| error.to_string())?;
    assert_eq!(fs::read(sandbox.path("data/db")).unwrap(), snapshot());
    fs::remove_dir_all(sandbox.path("data")).unwrap();
    Ok(())
}

fn sandbox() -> Sandbox {
    Sandbox::new(&restoring(r#"mkdir "$5"; cp "$3" "$5/db""#))
}

#[test]
fn a_compressed_backup_is_reported_as_it_is_stored_and_restored_by_that_hash() {
    let sandbox = sandbox();
    // The second run finds the file of the first.
    for _ in 0..2 {
        sandbox.run(&format!("{BACKUP} --compress-in=~")).unwrap();
    }
    let report: BackupReport =
        serde_json::from_slice(&fs::read(sandbox.path("report")).unwrap()).unwrap();
    let stored = fs::read(sandbox.path(FILE)).unwrap();
    assert_eq!(zstd::decode_all(&stored[..]).unwrap(), snapshot());
    assert_eq!(
        (report.revision, report.size_bytes),
        (42, stored.len() as i64)
    );
    assert_eq!(report.sha256, hash(&stored));
    restore(&sandbox, &format!("--sha256={}", report.sha256)).unwrap();
    let error = restore(&sandbox, "--sha256=00").unwrap_err();
    assert!(error.contains("is not the recorded backup"), "{error}");
}

#[test]
fn a_compressed_backup_and_its_unpacked_copy_are_private() {
    let script = r#"mkdir "$5"; cp "$3" "$5/db"; stat --format=%a "$3" > unpacked-mode"#;
    let sandbox = Sandbox::new(&restoring(script));

    // An interrupted run of an earlier release has left a readable file.
    let leftover = sandbox.path(&format!("{FILE}.part"));
    fs::create_dir_all(leftover.parent().unwrap()).unwrap();
    fs::write(&leftover, "").unwrap();
    fs::set_permissions(&leftover, fs::Permissions::from_mode(0o644)).unwrap();

    sandbox.run(&format!("{BACKUP} --compress-in=~")).unwrap();
    let permissions = sandbox.path(FILE).metadata().unwrap().permissions();
    assert_eq!(permissions.mode() & 0o777, 0o600);

    restore(&sandbox, "").unwrap();
    let unpacked_mode = fs::read_to_string(sandbox.path("unpacked-mode")).unwrap();
    assert_eq!(unpacked_mode, "600\n");
}

#[test]
fn an_encrypted_backup_is_restored_with_any_of_its_keys_and_with_no_other() {
    let sandbox = sandbox();
    let identity = |text: &str| fs::write(sandbox.path("identity"), text).unwrap();
    encrypted_backup(&sandbox, "");
    assert!(fs::read(sandbox.path(FILE)).unwrap().starts_with(b"age-"));
    // The plain snapshot was never next to the file, and is gone.
    assert!(!sandbox.calls().contains("backups/") && !sandbox.path("snapshot.db").exists());
    identity(&format!("{OTHER_KEY}\n{KEY}\n"));
    restore(&sandbox, IDENTITY).unwrap();
    identity(OTHER_KEY);
    for (flags, why) in [
        (IDENTITY, "to no key of the identity in Secret backup-key"),
        ("", "no key was given: set identitySecretRef"),
    ] {
        let error = restore(&sandbox, flags).unwrap_err();
        assert!(error.contains(why), "{error}");
        assert!(!sandbox.path("data").exists());
    }

    let escrow = Keys::parse(OTHER_KEY.as_bytes(), &[]).unwrap();
    encrypted_backup(
        &sandbox,
        &format!("--recipient={}", escrow.fingerprints()[0]),
    );
    identity(OTHER_KEY);
    restore(&sandbox, IDENTITY).unwrap();
}

#[test]
fn an_unusable_key_stops_a_backup_before_the_store_is_read() {
    let sandbox = Sandbox::new(SAVE);
    for (identity, flags, why) in [
        (None, "", "no key was given"),
        (None, IDENTITY, "Secret backup-key does not exist"),
        (Some(&KEY[..40]), IDENTITY, "cut or mistyped"),
        (Some(KEY), &format!("{IDENTITY} --recipient=age1x"), "age1x"),
    ] {
        if let Some(text) = identity {
            fs::write(sandbox.path("identity"), text).unwrap();
        }
        let line = format!("{BACKUP} --compress-in=~ --encrypt {flags}");
        let error = sandbox.run(&line).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    assert!(sandbox.calls().is_empty() && !sandbox.path("backups").exists());
}

#[test]
fn either_of_two_secrets_may_hold_the_key() {
    let sandbox = sandbox();
    encrypted_backup(&sandbox, "");
    let contents = [Some(KEY), Some(OTHER_KEY), Some("no key"), None];
    let provide = |name, content: Option<&str>| match content {
        Some(text) => fs::write(sandbox.path(name), text).unwrap(),
        None => fs::remove_file(sandbox.path(name)).unwrap(),
    };

    for recorded in contents {
        provide("identity", recorded);
        for present in contents {
            provide("other", present);
            let result = restore(&sandbox, &format!("{IDENTITY} --other-identity=~/other"));
            assert_eq!(result.is_ok(), [recorded, present].contains(&Some(KEY)));
            assert!(
                result
                    .err()
                    .is_none_or(|error| error.contains("--identity-secret SECRET"))
            );
        }
    }
}
