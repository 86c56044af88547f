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

/// The commands of a log entry that are large and rare. Every write moves and keeps an
/// `InternalRaftRequest`, which would otherwise have room for each of them.
const BOXED_COMMANDS: &[&str] = &[
    "range",
    "authenticate",
    "auth_user_add",
    "auth_user_delete",
    "auth_user_get",
    "auth_user_change_password",
    "auth_user_grant_role",
    "auth_user_revoke_role",
    "auth_role_add",
    "auth_role_delete",
    "auth_role_get",
    "auth_role_grant_permission",
    "auth_role_revoke_permission",
    "cluster_member_attr_set",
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

    let mut builder = tonic_prost_build::configure();
    for command in BOXED_COMMANDS {
        builder = builder.boxed(format!(".etcdserverpb.InternalRaftRequest.{command}"));
    }
    builder
        .build_client(grpc)
        .build_server(grpc)
        // With `Bytes` fields, decoding and cloning a message do not copy its values.
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .compile_fds(set)?;
    Ok(())
}
