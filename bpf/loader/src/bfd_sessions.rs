//! Access to the BPF map with which the datapath keeps BFD sessions up. The BGP speaker owns it.

use std::collections::BTreeMap;

use aya::Ebpf;
use landbridge_bpf_maps::{BFD_SESSIONS_LEN, BfdKey, BfdStandIn};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::BFD_SESSIONS;
use crate::typed_map::{Entries as _, KernelMap};

/// The BFD sessions that are up. The entries survive restarts and upgrades of the agent.
#[derive(Debug)]
pub struct BfdSessionMap(KernelMap<BfdKey, BfdStandIn>);

impl BfdSessionMap {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        let map = take(object, BFD_SESSIONS)?;
        Ok(Self(KernelMap::new(BFD_SESSIONS, BFD_SESSIONS_LEN, map)?))
    }

    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn get(&self, key: &BfdKey) -> Result<Option<BfdStandIn>, MapError> {
        self.0.get(key)
    }

    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn entries(&self) -> Result<BTreeMap<BfdKey, BfdStandIn>, MapError> {
        self.0.entries()
    }

    /// Writes the entry of a session, or removes it if `stand_in` is `None`.
    ///
    /// # Errors
    /// [`MapError::Full`] or [`MapError::Kernel`].
    pub fn set(&mut self, key: &BfdKey, stand_in: Option<&BfdStandIn>) -> Result<(), MapError> {
        match stand_in {
            Some(stand_in) => self.0.upsert(key, stand_in),
            None => self.0.remove(key).map(drop),
        }
    }
}
