//! Compiles the protocol buffers, without `protoc`.

use std::error::Error;
use std::path::PathBuf;

/// The protobuf files that define etcd's API, relative to `proto/`.
const ETCD_API_FILES: &[&str] = &[
    "etcd/etcdserverpb/auth.proto",
    "etcd/etcdserverpb/cluster.proto",
    "etcd/etcdserverpb/kv.proto",
    "etcd/etcdserverpb/lease.proto",
    "etcd/etcdserverpb/maintenance.proto",
    "etcd/etcdserverpb/watch.proto",
    "etcd/v3electionpb.proto",
    "etcd/v3lockpb.proto",
];

/// The protobuf files for the messages that members store on disk or send to each other, relative
/// to `proto/`.
const RAFT_FILES: &[&str] = &[
    "landbridge/raft/v1/auth.proto",
    "landbridge/raft/v1/command.proto",
    "landbridge/raft/v1/log.proto",
    "landbridge/raft/v1/peer.proto",
    "landbridge/raft/v1/snapshot.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(ETCD_API_FILES)?;

    // The API's protobuf descriptors are needed for gRPC reflection and for the JSON gateway, which
    // converts between JSON and protobuf messages.
    let folder = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    std::fs::write(
        folder.join("api.descriptors"),
        compiler.encode_file_descriptor_set(),
    )?;

    let files = compiler
        .include_source_info(true)
        .open_files(RAFT_FILES)?
        .file_descriptor_set();

    // Generate `Bytes` fields, so that keys and values are not copied out of received messages.
    tonic_prost_build::configure()
        .bytes(".")
        // The store keeps key-value pairs in their wire format, so a custom type replaces the
        // generated message.
        .extern_path(".mvccpb.KeyValue", "crate::grpc::KeyValueMessage")
        .compile_fds(files)?;

    println!("cargo::rerun-if-changed=proto");
    Ok(())
}
