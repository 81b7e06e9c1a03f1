//! The map of a mesh: a page for browsers. The apiserver serves it through its admin API, and `clusterctl ui` opens it.
//!
//! The build script compiles `page/` with esbuild. The data that the page needs is described in `page/protocol.ts`.

/// Name and content of each file, compressed with gzip. Empty if the crate was built without Node.js.
pub const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
