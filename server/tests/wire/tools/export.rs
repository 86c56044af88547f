//! Tests `ballast export`, by importing the directory that it writes.

use ballast_testkit::dynamic::Session;
use serde_json::json;

use super::{replace_data, succeeds};
use crate::harness::Server;

#[tokio::test]
async fn an_export_has_the_users_and_their_writes_that_are_only_in_the_log() {
    let mut server = Server::start_with(&["--bcrypt-cost=4", "--backend-batch-interval=1h"]);
    let anonymous = Session::at(&server.url()).unwrap();
    anonymous.add_user("gone", &[]).await.unwrap();
    server.restart();
    let anonymous = Session::at(&server.url()).unwrap();
    let root = anonymous.enable_auth().await.unwrap();
    let gone = json!({"name": "gone"});
    root.call("Auth/UserDelete", gone).await.unwrap();
    root.add_user("new", &[["WRITE", "k", ""]]).await.unwrap();
    let (new, key) = (anonymous.login("new").await.unwrap(), json!({"key": "k"}));
    new.call("KV/Put", key.clone()).await.unwrap();
    server.kill();
    let data = server.data_dir();
    succeeds(data.parent().unwrap(), "export data --data-dir=etcd");

    replace_data(&mut server, "import etcd");
    let anonymous = Session::at(&server.url()).unwrap();
    assert!(anonymous.call("KV/Range", key.clone()).await.is_err());
    let root = anonymous.login("root").await.unwrap();
    let users = root.call("Auth/UserList", json!({})).await.unwrap();
    assert_eq!(users["users"], json!(["new", "root"]));
    let found = root.call("KV/Range", key).await.unwrap();
    assert_eq!(found["kvs"][0]["modRevision"], "2");
}
