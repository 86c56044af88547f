//! Tests admission to shares, on a paused clock.

use futures::{FutureExt, poll};

use super::*;

fn shares(slots: u32, by: ShareBy) -> Arc<FairShares> {
    FairShares::new(ClientShare { slots, by }, Duration::from_secs(7))
}

#[tokio::test(start_paused = true)]
async fn a_full_share_delays_only_its_own_requests_and_keeps_their_order() {
    let shares = shares(4, ShareBy::Client);
    let large = || shares.admit(1, 10, 1 << 30);
    let small = |id| shares.admit(id, 10, 0);
    let running = (large().await.unwrap(), small(1).await.unwrap());
    let (mut second, mut third) = (large().boxed(), small(1).boxed());
    assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
    small(2).now_or_never().unwrap().unwrap();
    drop(running.1);
    let second = second.now_or_never().unwrap().unwrap();
    assert_eq!(third.await.unwrap_err(), Error::RequestTooManyRequests);
    drop((running.0, second));
    assert!(shares.queues.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_at_once_and_a_cancelled_request_makes_room() {
    let shares = shares(1, ShareBy::Client);
    let request = || shares.admit(1, QUEUE_BYTES_MAX / 2, 0).boxed();
    let _running = request().await.unwrap();
    let mut waiting = request();
    assert!(poll!(&mut waiting).is_pending());
    assert!(request().now_or_never().unwrap().is_err());
    drop(waiting);
    assert!(request().now_or_never().is_none());
}

#[test]
fn requests_have_a_share_in_common_as_the_flag_says() {
    use ShareBy::{Client, Connection, Prefix};
    // Each request is its address, common name, user and key.
    for (by, requests, is_shared) in [
        (Client, ["127.0.0.1:1,,,a", "127.0.0.1:2,,,b"], true),
        (Client, ["127.0.0.1:1,,,a", "127.0.0.2:1,,,a"], false),
        (Client, ["127.0.0.1:1,x,,a", "127.0.0.2:1,x,,a"], true),
        (Client, ["127.0.0.1:1,x,u,a", "127.0.0.1:1,x,v,a"], false),
        (
            Connection,
            ["127.0.0.1:1,x,u,a", "127.0.0.1:2,x,u,a"],
            false,
        ),
        (
            Prefix(1),
            ["127.0.0.1:1,,u,/a/b/", "127.0.0.2:1,,v,/a/c/"],
            true,
        ),
        (
            Prefix(2),
            ["127.0.0.1:1,,u,/a/b/", "127.0.0.1:1,,u,/a/c/"],
            false,
        ),
        (Prefix(1), ["127.0.0.1:1,,u", "127.0.0.1:1,,v"], false),
    ] {
        let shares = shares(1, by);
        let [first, second] = requests.map(|request| {
            let parts: Vec<_> = request.split(',').collect();
            let mut caller = Caller::default();
            caller.address = parts[0].parse().ok();
            caller.common_name = Some(parts[1].into());
            shares.id(&caller, parts[2], parts.get(3).map(|key| key.as_bytes()))
        });
        assert_eq!(first == second, is_shared, "{by:?} {requests:?}");
    }
}
