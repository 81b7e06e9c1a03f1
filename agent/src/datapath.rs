//! Keeps the BPF maps, the programs at pod interfaces and the routes as the mesh requires.
//!
//! ```text
//! store, probes, endpoints, faults ─► reconciler ─► writer ─► kernel
//!                                         └─► view ─► all other folders
//! ```
//!
//! The reconciler is the only task that writes. `agent/mesh` decides what it writes.

pub(crate) mod endpoints;
pub(crate) mod faults;
pub(crate) mod proxy;
pub(crate) mod reconciler;
mod settings;
pub(crate) mod setup;
pub(crate) mod state_dir;
pub(crate) mod view;
pub(crate) mod writer;

pub(crate) use self::settings::{BpfArgs, DatapathSettings};
pub(crate) use self::setup::OpenDatapath;
