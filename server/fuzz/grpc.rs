//! Fuzzes gRPC's framing, protobuf, gzip and JSON, on a member that runs in the fuzzer's process.
//!
//! The first three bytes of an input choose the method, the form, and where the body is cut in two.
//! The member keeps its data between inputs, so a finding may need earlier ones to repeat.

use std::io::Write as _;
use std::sync::LazyLock;

use ballast_server::serve::rpc::wire::messages::framed;
use ballast_testkit::wait::{TIMEOUT, wait_for};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message as _;
use rand::prelude::*;
use tonic::transport::{Channel, Endpoint};

use crate::targets::requests::{Encoding, METHODS, generate, send};
use crate::targets::{RUNTIME, Target};

pub(crate) const TARGET: Target = Target {
    name: "grpc",
    seeds,
    check,
};

/// What the rest of an input is.
#[derive(Clone, Copy)]
enum Form {
    /// The whole body, so that mutations reach its framing.
    Body(Encoding),
    /// One message, which gets a valid frame.
    Message(Encoding),
}

const FORMS: [Form; 5] = [
    Form::Body(Encoding::Protobuf),
    Form::Body(Encoding::Gzip),
    Form::Body(Encoding::Json),
    Form::Message(Encoding::Protobuf),
    Form::Message(Encoding::Gzip),
];

static MEMBER: LazyLock<Channel> = LazyLock::new(|| {
    // The member runs until the process ends, and `run` removes its folder.
    let dir = tempfile::tempdir().unwrap().keep();
    let [clients, peers] =
        ["clients", "peers"].map(|name| format!("unix://{}/{name}", dir.display()));
    let flags = [
        format!("--data-dir={}/data", dir.display()),
        format!("--listen-client-urls={clients}"),
        format!("--advertise-client-urls={clients}"),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        format!("--initial-cluster=default={peers}"),
        "--unsafe-no-fsync".to_owned(),
        "--log-level=error".to_owned(),
    ];
    std::thread::spawn(|| {
        let status = ballast_server::cli::run(flags.map(Into::into));
        panic!("the member has stopped with {status:?}");
    });

    let endpoint = Endpoint::from_shared(clients).unwrap();
    let connect = || async { Ok(Some(endpoint.connect().await?)) };
    RUNTIME
        .block_on(wait_for("the member", TIMEOUT, connect))
        .unwrap()
});

fn body_of(message: &[u8], encoding: Encoding) -> Bytes {
    if encoding != Encoding::Gzip {
        return framed(false, message);
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(message).unwrap();
    framed(true, &encoder.finish().unwrap())
}

fn seeds() -> Vec<Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(0);
    let mut seeds = Vec::new();
    for (method_number, method) in (0..).zip(METHODS) {
        for (form_number, form) in (0..).zip(FORMS) {
            let message = generate(&mut rng, method);
            let rest = match form {
                Form::Body(Encoding::Json) => serde_json::to_vec(&message).unwrap(),
                Form::Body(encoding) => body_of(&message.encode_to_vec(), encoding).into(),
                Form::Message(_) => message.encode_to_vec(),
            };
            seeds.push([vec![method_number, form_number, 0], rest].concat());
        }
    }
    seeds
}

fn check(input: &[u8]) -> bool {
    let &[method, form, cut, ref rest @ ..] = input else {
        return false;
    };
    let method = METHODS[usize::from(method) % METHODS.len()];
    let (encoding, mut body) = match FORMS[usize::from(form) % FORMS.len()] {
        Form::Body(encoding) => (encoding, Bytes::copy_from_slice(rest)),
        Form::Message(encoding) => (encoding, body_of(rest, encoding)),
    };

    let pieces = [body.split_to(body.len().min(cut.into())), body];
    let pieces = pieces.into_iter().filter(|piece| !piece.is_empty());
    let frames = futures::stream::iter(pieces.map(Frame::data).map(Ok));
    RUNTIME.block_on(send(&MEMBER, method, encoding, StreamBody::new(frames)))
}
