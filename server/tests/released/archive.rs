//! Checks that an archive of every format still restores, and still passes its proof.

use ballast_archive::report::Restored;
use ballast_testkit::dynamic::Session;
use serde_json::json;

use crate::binary::ballast;
use crate::fixture::Fixture;
use crate::member::Member;

const FORMAT_1: &str = "archive-1";

/// Runs `line` in the fixture's folder, and returns what it prints.
fn run(fixture: &Fixture, line: &str) -> String {
    let mut command = ballast();
    command.args(line.split_whitespace());
    let output = command.current_dir(fixture.path("")).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn an_archive_of_format_1_restores_and_passes_its_proof() {
    let fixture = Fixture::unpack(FORMAT_1, "archives");
    for (folder, key) in [("plain", ""), ("encrypted", "--identity=key.txt")] {
        let listed = run(&fixture, &format!("archive list {folder}"));
        assert!(
            listed.contains("passed at") && !listed.contains("problem"),
            "{listed}"
        );
        run(&fixture, &format!("archive verify {folder} {key}"));

        let restore = format!("restore --from={folder} {key} --json --keep-revision");
        let json = run(
            &fixture,
            &format!("{restore} --at=revision:20 --data-dir={folder}-20"),
        );
        let early: Restored = serde_json::from_str(&json).unwrap();
        assert_eq!((early.keys, early.leases, early.users), (19, 1, 1));

        let dir = format!("{folder}-latest");
        run(&fixture, &format!("{restore} --data-dir={dir}"));
        let member = Member::start(&fixture.path(&dir), &[]).await;
        fixture.assert_served_by(&member).await;
        let channel = member.client().channel;
        let session = Session {
            channel,
            token: None,
        };
        let users = session.call("Auth/UserList", json!({})).await.unwrap();
        assert_eq!(users["users"], json!(["root", "tenant"]));
        session.call("Auth/AuthEnable", json!({})).await.unwrap();
        let login = json!({"name": "tenant", "password": "released"});
        session.call("Auth/Authenticate", login).await.unwrap();
    }
}
