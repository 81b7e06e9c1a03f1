//! The map of a mesh: a page for browsers. `clusterctl ui` serves it.
//!
//! The build script compiles `page/` with esbuild. The data that the page needs is described in `page/protocol.ts`.

/// Name and content of each file, compressed with gzip. Empty if the crate was built without Node.js.
pub const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
