//! Compiles the .proto files without protoc.

use std::path::PathBuf;

use protox::prost_reflect::prost::Message;

const FILES: &[&str] = &[
    "proto/archive.proto",
    "proto/auth.proto",
    "proto/authpb.proto",
    "proto/cluster.proto",
    "proto/election.proto",
    "proto/header.proto",
    "proto/insight.proto",
    "proto/kv.proto",
    "proto/lease.proto",
    "proto/leasepb.proto",
    "proto/lock.proto",
    "proto/loss.proto",
    "proto/maintenance.proto",
    "proto/membership.proto",
    "proto/mismatch.proto",
    "proto/mvcc.proto",
    "proto/peer.proto",
    "proto/raft_internal.proto",
    "proto/timings.proto",
    "proto/watch.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let set = protox::compile(FILES, ["proto"])?;
    let grpc = std::env::var_os("CARGO_FEATURE_GRPC").is_some();
    let out: PathBuf = std::env::var("OUT_DIR")?.into();
    let mut descriptors = set.clone();
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    std::fs::write(out.join("descriptor.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_client(grpc)
        .build_server(grpc)
        // With `Bytes` fields, decoding and cloning a message do not copy its values.
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .compile_fds(set)?;
    Ok(())
}
