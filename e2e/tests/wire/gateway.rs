//! Checks that the JSON gateway returns the same status and JSON as real etcd's.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use serde_json::Value;

/// A path and a body on each line.
const REQUESTS: &str = r#"
/v3/lease/grant {"TTL":600,"ID":"9223372036854775807"}
/v3/lease/grant {"TTL":"600","ID":9223372036854775807}
/v3/lease/grant {"TTL":1e10}
/v3/kv/put {"key":"YQ==","value":"MQ==","lease":"9223372036854775807"}
/v3/kv/put {"key":"Yg","value":"-_-_","unknown":[{"a":1}],"lease":null}
/v3/kv/put {"key":"Yg==","value":"MTIz\r\nNDU2\n","prevKv":true} and more
/v3/kv/put {"key":"Yg==","lease":77}
/v3/kv/put
/v3beta/kv/range {"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sortTarget":3}
/v3/kv/range?limit=5 {"key":"AA==","rangeEnd":"AA==","limit":1.0,"sort_order":"SIDEWAYS"}
/v3/kv/range {"key":"eg=="}
/v3/kv/range {"key":"YQ==","range_end":""}
/v3/kv/range {"key":"YQ==","revision":99}
/v3/kv/txn {"compare":[{"key":"Yw==","target":"CREATE","createRevision":0}],"success":[{"requestPut":{"key":"Yw=="}},{"request_txn":{}}]}
/v3/kv/txn {"compare":[{"key":"Yw==","target":"VALUE","result":"NOT_EQUAL","value":""}],"failure":[{"request_range":{"key":"Yw=="}}]}
/v3/kv/txn {"success":[{}]}
/v3/kv/deleterange {"key":"Yg==","prev_kv":true}
/v3/lease/keepalive {"ID":"9223372036854775807"}{"ID":5}
/v3/lease/keepalive
/v3/lease/timetolive {"ID":5,"keys":true}
/v3/kv/lease/timetolive {"ID":5}
/v3/lease/leases
/v3/kv/lease/revoke {"ID":"9223372036854775807"}
/v3/lease/revoke {"ID":5}
/v3/kv/lease/leases {}
/v3/maintenance/hashkv {}
/v3/kv/compaction {"revision":3,"physical":true}
/v3/kv/compaction {"revision":3}
/v3/maintenance/alarm {"action":"ACTIVATE","memberID":"18446744073709551615","alarm":"NOSPACE"}
/v3/kv/put {"key":"YQ=="}
/v3/maintenance/alarm {"action":"DEACTIVATE","memberID":18446744073709551615,"alarm":1}
/v3/maintenance/defragment
/v3/maintenance/transfer-leadership {"targetID":5}
/v3/maintenance/downgrade {"version":"three"}
/v3/cluster/member/add {"peerURLs":["none"]}
/v3/cluster/member/remove {"ID":5}
/v3/cluster/member/promote {"ID":5}
/v3/auth/status
/v3/auth/authenticate {"name":"a","password":"b"}
/v3/cluster/member/update {"ID":5,"peerURLs":["http://127.0.0.1:1"]}
/v3/cluster/member/list {"linearizable":true}
/v3/maintenance/status
/v3/maintenance/hash
/v3/lease/grant {"TTL":600,"ID":-26}
/v3/election/leader {"name":"ZQ=="}
/v3/election/campaign {"name":"ZQ==","lease":-26,"value":"MQ=="}
/v3/election/proclaim {"leader":{"key":"ZS8tMWE=","rev":8,"lease":-26},"value":"Mg=="}
/v3/election/proclaim {"leader":{"key":"ZS8tMWE=","rev":7,"lease":-26}}
/v3/election/proclaim
/v3/election/leader {"name":"ZQ=="}
/v3/election/observe {"name":"ZQ=="}
/v3/watch {"create_request":{"key":"YQ==","watch_id":7}}
/v3/election/resign {"leader":{"key":"ZS8tMWE=","rev":8,"lease":-26}}
/v3/election/resign
/v3/lock/lock {"name":"bA==","lease":-26}
/v3/lock/lock {"name":"bA==","lease":77}
/v3/lock/unlock {"key":"bC8tMWE="}
/v3/lock/unlock
/v3/maintenance/snapshot
/v3/auth/role/add {"name":"r"}
/v3/auth/role/grant {"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}
/v3/auth/role/get {"role":"r"}
/v3/auth/role/list
/v3/auth/user/add {"name":"u","password":"p"}
/v3/auth/user/changepw {"name":"u","password":"q"}
/v3/auth/user/grant {"user":"u","role":"r"}
/v3/auth/user/get {"name":"u"}
/v3/auth/user/list
/v3/auth/user/revoke {"name":"u","role":"r"}
/v3/auth/role/revoke {"role":"r","key":"YQ==","range_end":"Yg=="}
/v3/auth/role/delete {"role":"r"}
/v3/auth/user/delete {"name":"u"}
/v3/auth/enable
/v3/auth/disable
/v3/kv/rangestream {}
/v3/kv/range/ {}
"#;

/// Both servers reject these bodies, each with the message of its own JSON library.
const MALFORMED: [&str; 10] = [
    r#"{"key":"YQ==","range_end":"Yg==","rangeEnd":"Yw=="}"#,
    "{",
    "[]",
    "null",
    "{'key':'YQ=='}",
    r#"{"key":"YQ==",}"#,
    r#"{"key":"!"}"#,
    r#"{"key":"YQ==","key":"YQ=="}"#,
    r#"{"key":"YQ==","limit":1.5}"#,
    r#"{"key":"YQ==","keys_only":"true"}"#,
];

/// Values that differ from cluster to cluster.
const CLUSTER_FIELDS: &str = "cluster_id member_id raft_term leader raftIndex raftTerm
    raftAppliedIndex dbSize dbSizeInUse peerURLs clientURLs blob remaining_bytes";
/// Of these streams only the first line is compared.
const LONG_STREAMS: [&str; 3] = ["/watch", "/observe", "/snapshot"];

/// Sends a request and returns the status and the JSON lines of the body.
fn send(
    server: &StoreServer,
    method: &str,
    path: &str,
    body: &str,
) -> Result<(String, Vec<Value>)> {
    let mut stream = TcpStream::connect(server.endpoint())?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    // HTTP/1.0 avoids chunked encoding.
    let request = format!(
        "{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut text = String::new();
    let mut reader = BufReader::new(stream);
    let is_long = LONG_STREAMS.iter().any(|end| path.ends_with(end));
    while reader.read_line(&mut text)? > 0 && !(is_long && text.ends_with("}\n")) {}
    let (head, body) = text.split_once("\r\n\r\n").context("no HTTP response")?;
    let lines: Result<Vec<Value>, _> = body.lines().map(serde_json::from_str).collect();
    let mut lines = lines.with_context(|| format!("{path}: {text}"))?;
    lines.iter_mut().for_each(mask_cluster_fields);
    let specific = match path {
        "/v3/maintenance/hash" => Some("/hash"),
        "/v3/cluster/member/list" => Some("/members/0/ID"),
        _ => None,
    };
    if let Some(pointer) = specific {
        lines[0].pointer_mut(pointer).context(pointer)?.take();
    }
    Ok((
        head.split(' ').nth(1).context("no status")?.to_owned(),
        lines,
    ))
}

fn mask_cluster_fields(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        // etcd sends it from 3.8 on.
        fields.remove("leader_id");
    }
    for (name, value) in value.as_object_mut().into_iter().flatten() {
        let differs = CLUSTER_FIELDS.split_whitespace().any(|field| field == name);
        match value {
            Value::String(text) if differs => text.clear(),
            Value::Array(items) if differs => items.clear(),
            Value::Array(items) => items.iter_mut().for_each(mask_cluster_fields),
            _ => mask_cluster_fields(value),
        }
    }
}

#[tokio::test]
async fn the_gateway_answers_as_etcds() -> Result<()> {
    let etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    let ours = StoreServer::start(&Program::under_test()?, &[]).await?;
    for server in [&etcd, &ours] {
        server.client()?.wait_storage_version().await?;
    }
    let large = |bytes| {
        format!(
            r#"/v3/kv/put {{"key":"YQ==","value":"{}"}}"#,
            "A".repeat(bytes)
        )
    };
    let large = [large(2_400_000), large(4_000_000)];
    let posts = REQUESTS
        .trim()
        .lines()
        .chain(large.iter().map(String::as_str));
    let others = [
        ("GET", "/v3/kv/range"),
        ("GET", "/v3/none"),
        ("OPTIONS", "/v3/kv/put"),
    ];
    let mut differences = Vec::new();
    for (method, line) in posts.map(|line| ("POST", line)).chain(others) {
        let (path, body) = line.split_once(' ').unwrap_or((line, ""));
        let (expected, got) = (
            send(&etcd, method, path, body)?,
            send(&ours, method, path, body)?,
        );
        if got != expected {
            differences.push(format!(
                "{method} {line:.200}\n  etcd: {expected:?}\n  ours: {got:?}"
            ));
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    for body in MALFORMED {
        for server in [&etcd, &ours] {
            let (status, lines) = send(server, "POST", "/v3/kv/range", body)?;
            ensure!(
                status == "400" && lines[0]["code"] == 3,
                "{}: {body}: {lines:?}",
                server.program().name
            );
        }
    }
    Ok(())
}
