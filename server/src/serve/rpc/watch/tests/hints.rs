//! Tests the progress that follows a read on another member.

use std::pin::pin;

use ballast_api::etcdserverpb as pb;

use super::harness::{Client, Server, TICKS_NEVER, events_of, watch_range};
use crate::state::watch::key_digest;

async fn watch_pods(server: &Server) -> Client {
    let mut client = server.connect();
    let request = pb::WatchCreateRequest {
        progress_notify: true,
        ..watch_range("pods/", "pods0", 0)
    };
    client.created(request).await;
    client
}

async fn next_progress(client: &mut Client) -> i64 {
    let response = client.next().await;
    assert_eq!(response.events, []);
    response.header.unwrap().revision
}

#[tokio::test]
async fn an_early_hint_waits_for_its_revision_and_overtakes_no_event() {
    let server = Server::start_with(TICKS_NEVER);
    let mut client = watch_pods(&server).await;

    let digests = [key_digest(b"nodes"), key_digest(b"pods")];
    let mut hint = pin!(server.hub.peer_has_read(&digests, 3));
    assert!(futures::poll!(&mut hint).is_pending());
    server.put("pods/a", b"of revision 2");
    server.put("nodes/a", b"of revision 3");
    hint.await;

    let event = ("pods/a".to_owned(), 2, false);
    assert_eq!(events_of(&client.next().await), [event]);
    assert_eq!(next_progress(&mut client).await, 3);
}

#[tokio::test]
async fn a_hint_at_a_revision_that_never_comes_holds_up_no_progress() {
    let server = Server::start_with(TICKS_NEVER);
    let mut client = watch_pods(&server).await;
    let digests = [key_digest(b"pods")];
    server.hub.peer_has_read(&digests, 1_000_000).await;

    let revision = server.put("nodes/a", b"v");
    server.hub.peer_has_read(&digests, revision).await;
    assert_eq!(next_progress(&mut client).await, revision);
}

/// Members of different releases compare these.
#[test]
fn the_digest_of_a_key_is_the_start_of_its_sha256() {
    assert_eq!(key_digest(b"abc/"), 0xba78_16bf_8f01_cfea);
}
