//! A cluster with TLS between its peers.

use crate::authority::Authority;
use crate::harness::{Cluster, QUICK_ELECTIONS};

#[tokio::test]
async fn three_members_speak_over_tls() {
    let authority = Authority::new();
    authority.issue("peer", "peer", &["127.0.0.1"]);
    let file = |name: &str| authority.file(name).display().to_string();
    let files = [
        format!("--peer-cert-file={}", file("peer.crt")),
        format!("--peer-key-file={}", file("peer.key")),
        format!("--peer-trusted-ca-file={}", file("ca.crt")),
        "--peer-client-cert-auth".to_owned(),
    ];
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    for flags in [&files[..], &["--peer-auto-tls"]] {
        let mut cluster = Cluster::start(3, &[flags, &[QUICK_ELECTIONS]].concat()).await;
        for writer in &cluster.members.all {
            writer.put_eventually("k", &writer.name).await;
            for reader in &cluster.members.all {
                let read = reader.get_eventually("k").await;
                assert_eq!(read.as_ref(), Some(&writer.name));
            }
        }
        // A joining member also fetches the member list over TLS.
        cluster.grow().await;
        cluster.wait_for_equal_hashes().await;
    }
}
