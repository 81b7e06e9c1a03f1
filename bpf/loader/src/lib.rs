//! Loads and attaches the BPF programs of a node, pins them, and reads and writes their maps.
//!
//! It is the only crate that uses aya. The build script compiles `bpf/programs`, and the crate embeds the
//! object file.
//!
//! ```text
//! <pins>/v<schema>/ ├─ maps/IPCACHE, …            BPF maps, which the next process uses again
//!                   ├─ cgroup/<id>/connect4, …    links of programs that translate service addresses
//!                   ├─ overlay/lb_vxlan@7/…       links at the tunnel interface
//!                   ├─ uplink/eth0@2/…            links at the interface to other nodes and to the world
//!                   ├─ xdp/eth0@2/…               the link in its driver
//!                   └─ endpoints/lxc1@9/…         links at the interface of a pod
//! ```
//!
//! Where to change what:
//!
//! | change | file |
//! |---|---|
//! | add or resize a BPF map | `map_specs.rs`, with the list of all steps |
//! | attach a program to a hook | `hooks.rs`; in a driver: `xdp.rs` |
//! | load, take over and remove the datapath | `datapath.rs` |
//! | upgrade from another map layout | `upgrade.rs` |
//! | let a map start small and grow | `growth.rs` |
//! | support another kernel | `kernel_features.rs`; what a rejection says: `verifier.rs` |
//!
//! Invariants:
//! - Everything is pinned. The programs keep working when a [`Datapath`] is dropped or its process ends.
//! - A new process replaces the programs of existing links, so that a hook never lacks its program.
//! - Maps with a different layout or size stay in use until the new maps are filled
//!   ([`Datapath::take_over`]). This applies to both upgrades and rollbacks.
//! - A pinned map is used only if its type and sizes are as expected, because the kernel does not
//!   check them.
//! - The name of a link directory includes the interface index or cgroup ID, so an interface that
//!   is recreated under the same name gets new links.
//!
//! Interfaces are looked up in the network namespace of the calling thread, so open the datapath
//! in the node's network namespace.

mod backend_health;
mod backend_positions;
mod batch;
mod bfd_sessions;
mod cached_map;
mod clsact;
mod connections;
mod datapath;
mod datapath_maps;
mod error;
mod events;
mod gateway_addresses;
mod generation;
mod growth;
mod hooks;
mod ipcache;
mod kernel_features;
mod link;
mod lookup;
mod map_sizes;
mod map_specs;
mod map_usage;
mod mmap_array;
mod nodes;
mod object;
#[cfg(feature = "trial")]
mod pinned_ipcache;
#[cfg(feature = "trial")]
mod pinned_memory;
mod prefilter;
mod proxy_maps;
mod range_allocator;
mod services;
mod sockets;
#[cfg(test)]
mod stack;
mod syscall;
mod tail_calls;
#[cfg(feature = "trial")]
mod trial;
mod typed_map;
mod upgrade;
mod verifier;
mod xdp;

pub use backend_health::BackendHealth;
pub use bfd_sessions::BfdSessionMap;
pub use datapath::{Datapath, DatapathOptions, LargerMaps, PlannedGrowth};
pub use datapath_maps::{DatapathMaps, TrafficCounter};
pub use error::{DatapathError, MapError};
pub use events::{DatapathEvent, Events, LostEvents, Subscription};
pub use gateway_addresses::GatewayAddressMap;
pub use growth::LARGE_MAP_LEN;
pub use hooks::Attachment;
pub use kernel_features::{Feature, Kernel};
pub use landbridge_bpf_maps as maps;
pub use map_sizes::{InvalidSize, MapMemory, MapSizes};
pub use map_specs::MapSpec;
pub use map_usage::{InUse, MapUsage};
pub use nodes::Nodes;
#[cfg(feature = "trial")]
pub use object::Build;
#[cfg(feature = "trial")]
pub use pinned_ipcache::{PinnedIpcache, evict_service_flows, pinned_entries};
#[cfg(feature = "trial")]
pub use pinned_memory::{memory_of_maps, pinned_memory};
pub use prefilter::PrefilterMap;
pub use proxy_maps::ProxyMaps;
pub use services::{Services, UsedEntries};
pub use sockets::{ConnectedSockets, ConnectionEnds, PacketTranslation, namespace_cookie};
#[cfg(feature = "trial")]
pub use trial::{Trial, TrialAction, TrialPacket, TrialResult};
pub use typed_map::TypedMap;
pub use verifier::{Rejection, verify_programs};
pub use xdp::{XdpInterfaces, XdpRefusal};
