//! Compiles the protocol buffers, without protoc.

use std::error::Error;
use std::path::PathBuf;

const HUBBLE: [&str; 4] = ["flow", "observer", "peer", "relay"];
/// The protobuf packages whose messages derive `Serialize`, so `clusterctl -o json` can print them.
const PRINTED: [&str; 9] = [
    "admin", "bgp", "faults", "invites", "load", "maps", "policies", "trace", "traffic",
];
const OTHERS: [&str; 4] = ["certificates", "manifests", "node", "reports"];

fn main() -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler
        .include_imports(true)
        .open_files(HUBBLE.map(|name| format!("hubble/{name}.proto")))?;
    let folder = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    std::fs::write(
        folder.join("hubble.descriptors"),
        compiler.encode_file_descriptor_set(),
    )?;

    let landbridge_files = PRINTED
        .iter()
        .chain(&OTHERS)
        .map(|name| format!("landbridge/{name}/v1/{name}.proto"));
    compiler
        .include_source_info(true)
        .open_files(landbridge_files)?;

    let mut builder = tonic_prost_build::configure().include_file("all.rs");
    let derive = "#[derive(serde::Serialize)] #[serde(rename_all = \"camelCase\")]";
    for name in PRINTED {
        builder = builder.type_attribute(format!(".landbridge.{name}"), derive);
    }
    builder.compile_fds(compiler.file_descriptor_set())?;

    println!("cargo::rerun-if-changed=proto");
    Ok(())
}
