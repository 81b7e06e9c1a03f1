//! The prefilter map. Because the map can be large, a separate task may own it.

use aya::Ebpf;
use landbridge_bpf_maps::{PREFILTER_LEN, PrefilterKey};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::PREFILTER;
use crate::typed_map::{Entries as _, KernelMap};

/// The sources that are dropped at the uplinks. Without XDP, a cached flow may pass for another second.
#[derive(Debug)]
pub struct PrefilterMap(KernelMap<PrefilterKey, u8>);

impl PrefilterMap {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        Ok(Self(KernelMap::new(
            PREFILTER,
            PREFILTER_LEN,
            take(object, PREFILTER)?,
        )?))
    }

    /// Returns all source prefixes in the prefilter, sorted.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn keys(&self) -> Result<Vec<PrefilterKey>, MapError> {
        Ok(self.0.entries()?.into_keys().collect())
    }

    /// Adds source prefixes to the prefilter.
    ///
    /// # Errors
    /// [`MapError::Full`] or [`MapError::Kernel`]. Some keys may already have been written.
    pub fn insert(&mut self, keys: &[PrefilterKey]) -> Result<(), MapError> {
        self.0
            .upsert_all(keys, &vec![0; keys.len()])
            .map_err(|(_, error)| error)
    }

    /// Removes source prefixes from the prefilter.
    ///
    /// # Errors
    /// [`MapError::Kernel`]. Some keys may already have been removed.
    pub fn remove(&mut self, keys: &[PrefilterKey]) -> Result<(), MapError> {
        self.0.remove_all(keys).map_err(|(_, error)| error)
    }
}
