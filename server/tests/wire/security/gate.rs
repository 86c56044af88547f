//! Tests `--await-role`.

use serde_json::json;
use tonic::Code;

use super::{Secured, cells, method, request};

#[tokio::test]
async fn only_root_and_limited_certificates_are_served_until_the_awaited_role_exists() {
    let store = Secured::start(&["--await-role=confirmed"]).await;
    let (root, tenant) = (store.certificate("root"), store.certificate("READWRITE"));
    let read = async || tenant.call("KV/Range", request("KV/Range")).await;

    for enabled in [false, true] {
        store.set_auth(enabled).await;
        let rows = cells("call").into_iter();
        for (row, ..) in rows.filter(|(_, column, _)| *column == "root") {
            for client in [&tenant, &store.plain] {
                let refusal = client.call(method(row), request(row)).await.unwrap_err();
                assert_eq!(refusal.code(), Code::Unavailable, "{row}");
                assert!(refusal.message().contains("--await-role"), "{row}");
            }
        }

        let (head, body) = ("POST /v3/kv/range HTTP/1.1", r#"{"key": "aw=="}"#);
        assert_eq!(store.https("READWRITE", head, body).await, 503);
        for name in ["root", "maintenance", "backup"] {
            let own = store.certificate(name);
            own.call("Maintenance/Status", json!({})).await.unwrap();
        }
    }

    let add = async |name| root.call("Auth/RoleAdd", json!({ "name": name })).await;
    add("confirmed-earlier").await.unwrap();
    read().await.unwrap_err();
    add("confirmed").await.unwrap();
    read().await.unwrap();

    // A store that serves is not closed again.
    let role = json!({ "role": "confirmed" });
    root.call("Auth/RoleDelete", role).await.unwrap();
    read().await.unwrap();
}
