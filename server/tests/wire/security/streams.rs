//! A watch and an observer end with their permission, their user or their token's password.

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::v3electionpb::election_client::ElectionClient;
use ballast_api::v3electionpb::{LeaderRequest, LeaderResponse};
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::wait::TIMEOUT;
use futures::{StreamExt, stream};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use serde_json::{Value, json};
use tonic::{Request, Status, Streaming};

use super::Secured;

const JWT: &str = "--auth-token=jwt,sign-method=ES256,priv-key={ca}/server.key";
/// The leader of the election `k`, in the range that the users may read.
const KEY: &str = "k/1";

fn request<T>(session: &Session, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = &session.token {
        let token = token.parse().unwrap();
        request.metadata_mut().insert("token", token);
    }
    request
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<T, Status> {
    let response = tokio::time::timeout(TIMEOUT, responses.message()).await;
    Ok(response.unwrap()?.unwrap())
}

/// Opens one stream with a watcher for each key. Their ids count from 0.
async fn watch(session: &Session, keys: &[&'static str]) -> Streaming<pb::WatchResponse> {
    let create = |key: &&'static str| pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: (*key).into(),
            ..Default::default()
        })),
    };
    let creates: Vec<_> = keys.iter().map(create).collect();
    let creates = request(session, stream::iter(creates).chain(stream::pending()));
    let mut client = WatchClient::new(session.channel.clone());
    let mut responses = client.watch(creates).await.unwrap().into_inner();
    for _ in keys {
        let created = next(&mut responses).await.unwrap();
        assert!(created.created && !created.canceled, "{created:?}");
    }
    responses
}

/// A watch and an observer of [`KEY`].
struct Reader {
    watch: Streaming<pb::WatchResponse>,
    observer: Streaming<LeaderResponse>,
}

impl Reader {
    async fn open(session: &Session) -> Self {
        let name = request(session, LeaderRequest { name: "k".into() });
        let mut client = ElectionClient::new(session.channel.clone());
        let mut observer = client.observe(name).await.unwrap().into_inner();
        next(&mut observer).await.unwrap();
        let watch = watch(session, &[KEY]).await;
        Self { watch, observer }
    }

    async fn assert_reads(&mut self, value: &str) {
        let mut events = next(&mut self.watch).await.unwrap().events;
        assert_eq!(events.remove(0).kv.unwrap().value, value);
        let leader = next(&mut self.observer).await.unwrap();
        assert_eq!(leader.kv.unwrap().value, value);
    }

    async fn assert_ended(&mut self, error: Error) {
        let last = next(&mut self.watch).await.unwrap();
        assert!(last.canceled && last.events.is_empty(), "{last:?}");
        assert!(last.cancel_reason.ends_with(error.text()), "{last:?}");
        let status = next(&mut self.observer).await.unwrap_err();
        assert_eq!(status.message(), error.text());
    }
}

impl Secured {
    async fn as_root(&self, method: &str, request: Value) {
        let root = self.certificate("root");
        root.call(method, request).await.unwrap();
    }

    async fn proclaim(&self, value: &str) {
        self.as_root("KV/Put", json!({"key": KEY, "value": value}))
            .await;
    }
}

#[tokio::test]
async fn a_stream_ends_with_its_permission_its_role_or_its_user() {
    let store = Secured::start(&[]).await;
    store.set_auth(true).await;
    store.proclaim("first").await;
    let mut bystander = Reader::open(&store.certificate("READ")).await;
    let root = store.certificate("root");
    for (name, method, change) in [
        (
            "a",
            "Auth/RoleRevokePermission",
            json!({"role": "a", "key": "k", "range_end": "l"}),
        ),
        (
            "b",
            "Auth/UserRevokeRole",
            json!({"name": "b", "role": "b"}),
        ),
        ("c", "Auth/RoleDelete", json!({"role": "c"})),
        ("d", "Auth/UserDelete", json!({"name": "d"})),
    ] {
        root.add_user(name, &[["READ", "k", "l"]]).await.unwrap();
        let mut reader = Reader::open(&store.plain.login(name).await.unwrap()).await;
        store.as_root(method, change).await;
        store.proclaim(name).await;
        reader.assert_ended(Error::PermissionDenied).await;
        bystander.assert_reads(name).await;
    }
    // No event is needed to end a stream.
    store
        .as_root("Auth/UserDelete", json!({"name": "READ"}))
        .await;
    bystander.assert_ended(Error::PermissionDenied).await;
}

#[tokio::test]
async fn the_other_watchers_of_a_stream_go_on() {
    let store = Secured::start(&[]).await;
    let permissions = [["READ", "a", ""], ["READ", "b", ""]];
    store.plain.add_user("two", &permissions).await.unwrap();
    store.set_auth(true).await;
    let mut responses = watch(&store.plain.login("two").await.unwrap(), &["a", "b"]).await;
    let revoke = json!({"role": "two", "key": "a"});
    store.as_root("Auth/RoleRevokePermission", revoke).await;
    for key in ["a", "b"] {
        store.as_root("KV/Put", json!({"key": key})).await;
    }
    for expected in [(0, true, 0), (1, false, 1)] {
        let got = next(&mut responses).await.unwrap();
        assert_eq!((got.watch_id, got.canceled, got.events.len()), expected);
    }
}

#[tokio::test]
async fn enabling_authentication_ends_the_streams_whose_credentials_do_not_suffice() {
    let store = Secured::start(&[]).await;
    store.proclaim("first").await;
    let mut anonymous = Reader::open(&store.plain).await;
    let mut stranger = Reader::open(&store.certificate("user")).await;
    let mut permitted = Reader::open(&store.certificate("READ")).await;
    store.set_auth(true).await;
    store.proclaim("second").await;
    anonymous.assert_ended(Error::UserEmpty).await;
    stranger.assert_ended(Error::PermissionDenied).await;
    permitted.assert_reads("second").await;
}

#[tokio::test]
async fn a_stream_outlives_its_token_but_not_its_password() {
    for flags in [&[][..], &[JWT]] {
        let store = Secured::start(flags).await;
        store.set_auth(true).await;
        store.proclaim("first").await;
        let session = store.plain.login("READ").await.unwrap();
        let mut reader = Reader::open(&session).await;
        let mut with_certificate = Reader::open(&store.certificate("READ")).await;

        // This ends all tokens of either kind.
        store.set_auth(false).await;
        store.set_auth(true).await;
        let range = session.call("KV/Range", json!({"key": KEY})).await;
        range.unwrap_err();
        let other = json!({"name": "WRITE", "password": "new"});
        store.as_root("Auth/UserChangePassword", other).await;
        store.proclaim("second").await;
        reader.assert_reads("second").await;
        with_certificate.assert_reads("second").await;

        // A change of leader makes the observer read the queue again.
        store.as_root("KV/DeleteRange", json!({"key": KEY})).await;
        next(&mut reader.watch).await.unwrap();
        next(&mut with_certificate.watch).await.unwrap();
        store.proclaim("third").await;
        reader.assert_reads("third").await;
        with_certificate.assert_reads("third").await;

        let change = json!({"name": "READ", "password": password("READ")});
        store.as_root("Auth/UserChangePassword", change).await;
        let mut after_login = Reader::open(&store.plain.login("READ").await.unwrap()).await;
        store.proclaim("fourth").await;
        reader.assert_ended(Error::InvalidAuthToken).await;
        with_certificate.assert_reads("fourth").await;
        after_login.assert_reads("fourth").await;
    }
}

/// The server checks a stream only when it can send, so it never sees the name without a user.
#[tokio::test]
async fn a_stalled_stream_does_not_pass_to_a_new_user_of_the_same_name() {
    let store = Secured::start(&[]).await;
    store.set_auth(true).await;
    let token = store.plain.login("READ").await.unwrap().token;
    let own_connection = Session::at(&store.server.url()).unwrap();
    let mut responses = watch(&own_connection.with_token(token.as_deref()), &[KEY]).await;
    let mut kv = pb::kv_client::KvClient::new(store.certificate("root").channel);
    for _ in 0..8 {
        let put = crate::harness::put(KEY, vec![b'v'; 1_000_000]);
        kv.put(put).await.unwrap();
    }
    store
        .as_root("Auth/UserDelete", json!({"name": "READ"}))
        .await;
    store.as_root("Auth/UserAdd", json!({"name": "READ"})).await;
    let grant = json!({"user": "READ", "role": "READ"});
    store.as_root("Auth/UserGrantRole", grant).await;
    store.proclaim("secret").await;
    loop {
        let response = next(&mut responses).await.unwrap();
        let mut values = response.events.iter().flat_map(|event| &event.kv);
        assert!(values.all(|kv| kv.value != "secret"));
        if response.canceled {
            break;
        }
    }
}
