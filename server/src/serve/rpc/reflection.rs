//! Serves gRPC reflection, v1 and v1alpha, so that tools such as grpcurl need no .proto files.
//!
//! Each version's tables are built on its first call, which most members never receive.

use std::sync::LazyLock;

use http::Request;
use prost::Message;
use prost_reflect::prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic_reflection::server::Builder;
use tower::Service;

use super::wire::ResponseFuture;

/// The protocol between members is not served to clients.
const PEER_PACKAGE: &str = "ballastpeerpb";

/// The library's service types cannot be named.
type Handler = Box<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

pub(super) static V1: LazyLock<Handler> = LazyLock::new(|| {
    let service = builder().build_v1().expect("the descriptors are valid");
    Box::new(move |request| service.clone().call(request))
});

pub(super) static V1_ALPHA: LazyLock<Handler> = LazyLock::new(|| {
    let service = builder()
        .build_v1alpha()
        .expect("the descriptors are valid");
    Box::new(move |request| service.clone().call(request))
});

fn builder() -> Builder<'static> {
    let mut set =
        FileDescriptorSet::decode(ballast_api::DESCRIPTORS).expect("the build wrote them");
    set.file.retain(|file| file.package() != PEER_PACKAGE);
    Builder::configure()
        .register_file_descriptor_set(set)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
