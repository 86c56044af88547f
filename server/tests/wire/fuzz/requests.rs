//! Fuzzes a running member with protobuf and JSON requests.
//!
//! Every request must get a well-formed response, and the member must be able to replay its log.

use ballast_server::serve::rpc::wire::messages::framed;
use ballast_testkit::wait::TIMEOUT;
use bytes::Bytes;
use http_body_util::Full;
use prost::Message as _;
use rand::prelude::*;

use super::Fuzzer;
use super::targets::requests::{Encoding, METHODS, generate, send};
use crate::harness::{Server, put};

async fn run(encoding: Encoding) {
    let mut fuzzer = Fuzzer::new(1000);
    let mut server = Server::start_with(&["--unsafe-no-fsync"]);
    let channel = server.channel().await;
    for _ in 0..fuzzer.cases {
        let method = *fuzzer.pick(&METHODS);
        let message = generate(&mut fuzzer.rng, method);
        let body = match (encoding, fuzzer.rng.random_range(0..4)) {
            (Encoding::Json, 0) => serde_json::to_vec(&message).unwrap(),
            (Encoding::Json, _) => fuzzer.mutate(&serde_json::to_vec(&message).unwrap()),
            (_, 0) => fuzzer.mutate(&framed(false, &message.encode_to_vec())),
            (_, 1) => framed(false, &fuzzer.mutate(&message.encode_to_vec())).into(),
            _ => framed(false, &message.encode_to_vec()).into(),
        };
        fuzzer.input.clone_from(&body);

        let sent = send(&channel, method, encoding, Full::new(Bytes::from(body)));
        fuzzer.record(tokio::time::timeout(TIMEOUT, sent).await.expect(method.0));
    }

    assert!(!server.log().contains("panicked"), "{}", server.log());
    server.kill_and_restart();
    server.kv().await.put(put("k", "v")).await.unwrap();
}

#[tokio::test]
async fn every_protobuf_request_is_answered() {
    run(Encoding::Protobuf).await;
}

#[tokio::test]
async fn every_json_request_is_answered() {
    run(Encoding::Json).await;
}
