//! Access to the BPF map of the Gateways' load balancer IPs. The map is owned by the task that
//! announces these IPs to the network.

use std::collections::BTreeSet;

use aya::Ebpf;
use landbridge_bpf_maps::{Address, GATEWAY_ADDRESSES_LEN};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::GATEWAY_ADDRESSES;
use crate::typed_map::{Entries as _, KernelMap};

/// The BPF map of Gateway IPs. The node answers ARP and NDP requests for these IPs only while its
/// proxy, which serves the Gateways, is running.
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
