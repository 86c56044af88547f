//! Tests the commands of etcd that Ballast does not have.

use super::fails;

#[test]
fn the_other_commands_of_etcd_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["grpc-proxy", "gateway"] {
        let advice = format!("`etcd {command}` works in front");
        let line = format!("{command} start");
        fails(dir.path(), &line, &["not supported", &advice]);
    }
}
