//! Tests that a proof tells a damaged backup from one that it could not look at.

use std::fs;

use ballast_operator::crd::BackupProof;
use ballast_operator::crd::ProofOutcome::{CouldNotRun, Failed, Passed};

use super::encrypted::{FILE, IDENTITY, OTHER_KEY, encrypted_backup};
use super::{SAVE, Sandbox};

/// A `ballast` whose `snapshot prove` prints this outcome, if it is given the snapshot.
fn proving(outcome: &str, status: u8) -> String {
    let proof = format!(
        r#"{{"time":"2027-01-01T00:00:00Z","outcome":"{outcome}","revision":42,"hash":7,
        "witness":"ab","restoreSeconds":61.5,"message":"the store's word"}}"#
    );
    let proof = proof.replace('"', "\\\"");
    format!("{SAVE}[ $2 = prove ] || exit 0\ncmp snapshot $3; echo \"{proof}\"; exit {status}")
}

fn verify(sandbox: &Sandbox, flags: &str) -> BackupProof {
    let line = format!(
        "agent verify --ballast=~/ballast --snapshot=~/{FILE} --scratch-dir=~ --report=~/report \
         {IDENTITY} {flags}"
    );
    sandbox.run(&line).unwrap();
    serde_json::from_slice(&fs::read(sandbox.path("report")).unwrap()).unwrap()
}

#[test]
fn a_proof_restores_the_decrypted_snapshot_and_reports_the_stores_verdict() {
    let sandbox = Sandbox::new(&proving("Passed", 0));
    let sha256 = encrypted_backup(&sandbox, "").sha256;
    let proof = verify(&sandbox, &format!("--sha256={sha256} --witness=ab:7:3"));
    assert_eq!((proof.outcome, proof.hash), (Passed, Some(7)), "{proof:?}");
    assert!(proof.duration_seconds >= Some(62));
    assert!(sandbox.calls().contains("--witness=ab:7:3"));
    assert!(!sandbox.path("unpacked.db").exists());

    for (script, outcome, why) in [
        (&*proving("Failed", 1), Failed, "the store's word"),
        ("kill -9 $$", CouldNotRun, "SIGKILL"),
    ] {
        sandbox.set_script(script);
        let proof = verify(&sandbox, "");
        assert_eq!((proof.outcome, proof.duration_seconds), (outcome, None));
        assert!(proof.message.unwrap().contains(why), "{script}");
    }
}

#[test]
fn a_damaged_or_missing_file_fails_and_a_wrong_key_does_not() {
    let sandbox = Sandbox::new(&proving("Passed", 0));
    let recorded = format!("--sha256={}", encrypted_backup(&sandbox, "").sha256);
    let expect = |flags: &str, outcome, why: &str| {
        let proof = verify(&sandbox, flags);
        assert_eq!(proof.outcome, outcome, "{proof:?}");
        assert!(proof.message.as_ref().unwrap().contains(why), "{proof:?}");
    };
    let (path, stored) = (sandbox.path(FILE), fs::read(sandbox.path(FILE)).unwrap());
    for at in [40, stored.len() - 1] {
        let mut flipped = stored.clone();
        flipped[at] ^= 1;
        fs::write(&path, flipped).unwrap();
        expect(&recorded, Failed, "is not the recorded backup");
    }
    expect("", Failed, "cannot be unpacked");
    fs::remove_file(&path).unwrap();
    expect(&recorded, Failed, "does not exist");
    fs::write(&path, stored).unwrap();
    fs::write(sandbox.path("identity"), OTHER_KEY).unwrap();
    expect(&recorded, CouldNotRun, "to no key of");
    assert!(!sandbox.calls().contains("prove"));
}
