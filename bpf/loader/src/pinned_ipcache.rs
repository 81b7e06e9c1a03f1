//! Accesses the maps of a datapath that another process writes. For benchmarks and tests.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;

use aya::maps::{Map, MapData};
use landbridge_bpf_maps::{
    Address, CidrKey, IpcacheEntry, PolicyEntry, PolicyKey, ServiceFlow, ServiceFlowKey,
};

use crate::error::MapError;
use crate::ipcache::Ipcache;
use crate::map_specs::{
    self, BACKENDS, CIDRS, ENCRYPTED, IPCACHE, IPCACHE_REST, MAGLEV, POLICY, ROUTERS,
    SERVICE_FLOWS, SERVICES,
};
use crate::mmap_array::MmapArray;
use crate::services::{ServiceMaps, Services};
use crate::typed_map::{Entries as _, KernelMap};
use crate::upgrade::{self, MAPS};

/// A reader for the ipcache of a running datapath. It stops seeing updates when the datapath
/// replaces the ipcache with a larger BPF map.
#[derive(Debug)]
pub struct PinnedIpcache(Ipcache);

impl PinnedIpcache {
    /// Opens the ipcache below `pins`, the directory in [`DatapathOptions`](crate::DatapathOptions).
    ///
    /// # Errors
    /// [`MapError`] if the maps do not exist.
    pub fn open(pins: &Path) -> Result<Self, MapError> {
        let maps = upgrade::directory(pins).join(MAPS);
        Ipcache::open(&maps.join(IPCACHE), &maps.join(IPCACHE_REST)).map(Self)
    }

    /// Returns the identity and node that the ipcache currently holds for an address.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn get(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.0.get(address)
    }
}

/// Deletes the NAT entries of all service connections, as the kernel may do when their map is full.
///
/// # Errors
/// [`MapError`] if the map cannot be read or written.
pub fn evict_service_flows(pins: &Path) -> Result<(), MapError> {
    let path = upgrade::directory(pins).join(MAPS).join(SERVICE_FLOWS);
    let data = MapData::from_pin(path).map_err(MapError::reading(SERVICE_FLOWS))?;
    let mut map =
        KernelMap::<ServiceFlowKey, ServiceFlow>::new(SERVICE_FLOWS, 0, Map::LruHashMap(data))?;

    for key in map.entries()?.keys() {
        map.remove(key)?;
    }
    Ok(())
}

/// Dumps the pinned BPF maps whose content depends on other clusters (addresses, CIDRs, policies
/// and services), with one line of text per map entry.
///
/// # Errors
/// [`MapError`] if a map cannot be read.
pub fn pinned_entries(pins: &Path) -> Result<BTreeSet<String>, MapError> {
    fn lines(entries: impl IntoIterator<Item = impl Debug>) -> Vec<String> {
        entries
            .into_iter()
            .map(|entry| format!("{entry:?}"))
            .collect()
    }

    let folder = upgrade::directory(pins).join(MAPS);
    let len = |name| Ok::<_, MapError>(map_specs::read(name, &folder.join(name))?.max_entries);
    let open = |name| MapData::from_pin(folder.join(name)).map_err(MapError::reading(name));

    // Pass 0 as the capacity of the hash maps and tries. The capacity is only used to report failed
    // writes, and this function only reads.
    let services = ServiceMaps::new(
        KernelMap::new(SERVICES, 0, Map::HashMap(open(SERVICES)?))?,
        MmapArray::new(BACKENDS, len(BACKENDS)?, &Map::Array(open(BACKENDS)?))?,
        MmapArray::new(MAGLEV, len(MAGLEV)?, &Map::Array(open(MAGLEV)?))?,
    )?;

    let lines_by_map = [
        lines(PinnedIpcache::open(pins)?.0.entries()?),
        lines(
            KernelMap::<CidrKey, IpcacheEntry>::new(CIDRS, 0, Map::LpmTrie(open(CIDRS)?))?
                .entries()?,
        ),
        lines(
            KernelMap::<CidrKey, u32>::new(ENCRYPTED, 0, Map::LpmTrie(open(ENCRYPTED)?))?
                .entries()?,
        ),
        lines(
            KernelMap::<Address, Address>::new(ROUTERS, 0, Map::HashMap(open(ROUTERS)?))?
                .entries()?,
        ),
        lines(
            KernelMap::<PolicyKey, PolicyEntry>::new(POLICY, 0, Map::LpmTrie(open(POLICY)?))?
                .entries()?,
        ),
        lines(
            services
                .map(|mut maps| Services { maps: &mut maps }.entries())
                .transpose()?
                .unwrap_or_default(),
        ),
    ];
    Ok(lines_by_map.into_iter().flatten().collect())
}
