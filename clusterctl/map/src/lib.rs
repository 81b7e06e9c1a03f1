//! The web page that `clusterctl ui` serves, which shows a map of the mesh.
//!
//! The build script compiles `page/` with esbuild. The data that the page needs is described in `page/protocol.ts`.

/// The name and the gzip-compressed content of each file of the web page. The list is empty if the
/// crate was built without Node.js.
pub const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
