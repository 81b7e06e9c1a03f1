//! The map of the Gateways' load balancer addresses. The task that announces these addresses owns it.

use std::collections::BTreeSet;

use aya::Ebpf;
use landbridge_bpf_maps::{Address, GATEWAY_ADDRESSES_LEN};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::GATEWAY_ADDRESSES;
use crate::typed_map::{Entries as _, KernelMap};

/// The addresses for which the node answers ARP and NDP only while its proxy runs.
#[derive(Debug)]
pub struct GatewayAddressMap(KernelMap<Address, u8>);

impl GatewayAddressMap {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        let map = take(object, GATEWAY_ADDRESSES)?;
        Ok(Self(KernelMap::new(
            GATEWAY_ADDRESSES,
            GATEWAY_ADDRESSES_LEN,
            map,
        )?))
    }

    /// Replaces the Gateway addresses in the BPF map with `addresses`.
    ///
    /// # Errors
    /// [`MapError::Full`] or [`MapError::Kernel`]. The map may be partially updated after an error.
    pub fn replace(&mut self, addresses: &BTreeSet<Address>) -> Result<(), MapError> {
        let current_addresses: BTreeSet<Address> = self.0.entries()?.into_keys().collect();
        for stale_address in current_addresses.difference(addresses) {
            self.0.remove(stale_address)?;
        }
        for new_address in addresses.difference(&current_addresses) {
            self.0.upsert(new_address, &0)?;
        }
        Ok(())
    }
}
