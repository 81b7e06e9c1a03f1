//! Reads the ipcache of a datapath that another process writes. For benchmarks.

use std::path::Path;

use landbridge_bpf_maps::{Address, IpcacheEntry};

use crate::error::MapError;
use crate::ipcache::Ipcache;
use crate::map_specs::{IPCACHE, IPCACHE_REST};
use crate::typed_map::Entries as _;
use crate::upgrade::{self, MAPS};

/// The ipcache of a running datapath, until it grows.
#[derive(Debug)]
pub struct PinnedIpcache(Ipcache);

impl PinnedIpcache {
    /// `pins` are those in the [`DatapathOptions`](crate::DatapathOptions) of the datapath.
    ///
    /// # Errors
    /// [`MapError`] if the maps do not exist.
    pub fn open(pins: &Path) -> Result<Self, MapError> {
        let maps = upgrade::directory(pins).join(MAPS);
        Ipcache::open(&maps.join(IPCACHE), &maps.join(IPCACHE_REST)).map(Self)
    }

    /// Returns the current entry of an address.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn get(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.0.get(address)
    }
}
