//! Reads the ipcache of a datapath that another process writes. For benchmarks.

use std::path::Path;

use aya::maps::{Map, MapData};
use landbridge_bpf_maps::{Address, IpcacheEntry};

use crate::error::MapError;
use crate::ipcache::Ipcache;
use crate::map_sizes::MapSizes;
use crate::map_specs::{IPCACHE, IPCACHE_REST};
use crate::mmap_array::MmapArray;
use crate::typed_map::{Entries, KernelMap};
use crate::upgrade::{self, MAPS};

/// The ipcache of a running datapath.
#[derive(Debug)]
pub struct PinnedIpcache(Ipcache);

impl PinnedIpcache {
    /// `pins` and `sizes` are those in the [`DatapathOptions`](crate::DatapathOptions) of the datapath.
    ///
    /// # Errors
    /// [`MapError`] if the maps do not exist.
    pub fn open(pins: &Path, sizes: &MapSizes) -> Result<Self, MapError> {
        let maps = upgrade::directory(pins).join(MAPS);
        let open = |name: &'static str| MapData::from_pin(maps.join(name)).map_err(MapError::reading(name));
        let lines = MmapArray::new(IPCACHE, sizes.ipcache_lines(), &Map::Array(open(IPCACHE)?))?;
        let rest = KernelMap::new(IPCACHE, sizes.ipcache, Map::HashMap(open(IPCACHE_REST)?))?;
        Ipcache::new(lines, rest).map(Self)
    }

    /// Returns the current entry of an address.
    ///
    /// # Errors
    /// [`MapError::Kernel`].
    pub fn get(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.0.get(address)
    }
}
