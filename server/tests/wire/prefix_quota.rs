//! `--prefix-quota`: who is refused, who is not, how it ends, and what `top` shows.

use ballast_api::ballast::v1::UsageRequest;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::etcdserverpb as pb;
use pb::request_op::Request;
use tonic::{Code, Status};

use crate::binary::ballast;
use crate::harness::{Server, compact_all, delete_prefix, put, txn};
use crate::http::http_get;

const QUOTAS: [&str; 2] = ["--prefix-quota=/*/=100k", "--prefix-quota=/big/=1M"];

async fn write(server: &Server, key: &str, bytes: usize) -> Result<(), Status> {
    let request = put(key.to_owned(), vec![7; bytes]);
    server.kv().await.put(request).await.map(drop)
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains(text), "{status}");
}

#[tokio::test]
async fn a_full_prefix_can_only_shrink_and_mark_and_all_others_go_on() {
    let server = Server::start_with(&QUOTAS);
    // All at once, so that none is applied when the others are checked.
    let keys: Vec<_> = (0..40).map(|n| format!("/a/{n:02}")).collect();
    let results =
        futures::future::join_all(keys.iter().map(|key| write(&server, key, 9_960))).await;
    let written = results.iter().filter(|result| result.is_ok()).count();
    assert!((5..=10).contains(&written), "{written}");
    for key in &keys {
        drop(write(&server, key, 9_960).await);
    }
    compact_all(&server).await;
    let full = "the keys under /a/ would exceed their quota of 100000 bytes";
    assert_refused(write(&server, "/a/new", 1000).await, full);
    let hidden = txn([Request::RequestTxn(txn([Request::RequestPut(put(
        "/a/new",
        vec![7; 1000],
    ))]))]);
    assert_refused(server.kv().await.txn(hidden).await, full);

    let kept = &keys[results.iter().position(Result::is_ok).unwrap()];
    assert_refused(write(&server, kept, 12_000).await, full);
    write(&server, kept, 10_900).await.unwrap();
    write(&server, "/b/new", 99_000).await.unwrap();
    write(&server, "/big/new", 900_000).await.unwrap();
    write(&server, "unlimited", 900_000).await.unwrap();
    server
        .kv()
        .await
        .delete_range(delete_prefix(kept))
        .await
        .unwrap();
    write(&server, "/a/new", 1000).await.unwrap();
}

#[tokio::test]
async fn rewriting_one_key_is_refused_until_the_next_compaction() {
    let server = Server::start_with(&QUOTAS);
    write(&server, "/a/leader", 500).await.unwrap();
    for _ in 0..7 {
        write(&server, "/a/hot", 50_000).await.unwrap();
    }
    let refused = write(&server, "/a/hot", 50_000).await;
    assert_refused(refused, "the history of the keys under /a/ has reached");
    write(&server, "/a/leader", 500).await.unwrap();
    let (_, metrics) = http_get(&server, "/metrics").await;
    for line in [
        "used_ratio{rule=\"/*/\"} 1\n",
        "used_ratio{rule=\"/big/\"} 0\n",
        "refused_total 1\n",
    ] {
        assert!(
            metrics.contains(&format!("ballast_prefix_quota_{line}")),
            "{line}"
        );
    }
    compact_all(&server).await;
    write(&server, "/a/hot", 50_000).await.unwrap();
}

#[tokio::test]
async fn top_shows_each_prefix_and_the_largest_keys_and_the_operator_sees_no_tenant() {
    let server = Server::start_with(&QUOTAS);
    for (key, bytes) in [
        ("/a/x", 20_000),
        ("/b/x", 30_000),
        ("/b/y", 40_000),
        ("/big/x", 1),
    ] {
        write(&server, key, bytes).await.unwrap();
    }
    let args = [
        "top",
        "--keys",
        "--limit=2",
        "--interval=1ms",
        "--endpoints",
    ];
    let output = ballast().args(args).arg(server.url()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let tables = "USED QUOTA LIVE HISTORY PREFIX 70% 100 kB 70 kB 0 B /b/ 20% 100 kB 20 kB 0 B /a/ \
        SIZE LIVE REVISIONS KEY 40 kB 40 kB 1 /b/y 30 kB 30 kB 1 /b/x REQUESTS/S";
    assert!(words.contains(tables), "{text}");

    let request = UsageRequest {
        by_resource: true,
        ..Default::default()
    };
    let usage = InsightClient::new(server.channel().await)
        .usage(request)
        .await;
    let quotas = usage.unwrap().into_inner().quotas;
    let rows: Vec<_> = (quotas.iter())
        .map(|it| (&it.rule[..], it.prefix.len(), it.used_percent))
        .collect();
    assert_eq!(rows, [("/*/", 0, 70), ("/big/", 0, 0)]);
}
