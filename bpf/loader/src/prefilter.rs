//! The prefilter map, which lists blocked source CIDRs. It can be large, so a separate task may own
//! it.

use aya::Ebpf;
use landbridge_bpf_maps::{PREFILTER_LEN, PrefilterKey};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::PREFILTER;
use crate::typed_map::{Entries as _, KernelMap};

/// The BPF map of source CIDRs whose packets the uplinks drop. Without XDP, a flow that is already
/// in the flow cache may continue for up to a second after its source is added.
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
