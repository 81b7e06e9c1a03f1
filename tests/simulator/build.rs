//! Compiles the part of etcd's API that simulated peers serve and simulated agents call.

use std::error::Error;

const PROTO_FOLDER: &str = "../../kvstore/server/proto";

fn main() -> Result<(), Box<dyn Error>> {
    let files = [
        "etcd/etcdserverpb/kv.proto",
        "etcd/etcdserverpb/watch.proto",
    ];

    // A simulated peer answers all other calls with the status `Unimplemented`.
    tonic_prost_build::configure()
        .generate_default_stubs(true)
        .include_file("etcd.rs")
        .compile_fds(protox::compile(files, [PROTO_FOLDER])?)?;

    println!("cargo::rerun-if-changed={PROTO_FOLDER}");
    Ok(())
}
