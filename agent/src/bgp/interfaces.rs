//! Reads the addresses of the interfaces that advertisements name.

use std::collections::BTreeSet;

use landbridge_bgp::InterfaceAddresses;

use crate::host::netlink::{Netlink, NetlinkError};

pub(super) async fn read_addresses(
    names: BTreeSet<String>,
) -> Result<InterfaceAddresses, NetlinkError> {
    let mut by_name = InterfaceAddresses::new();
    if names.is_empty() {
        return Ok(by_name);
    }

    let netlink = Netlink::connect()?;
    let all_addresses = netlink.host_addresses().await?;

    for name in names {
        let Some(interface) = netlink.interface(&name).await? else {
            continue;
        };

        let addresses = all_addresses
            .iter()
            .filter(|host| interface.is_running && host.interface == interface.index)
            .map(|host| host.address);
        by_name.insert(name, addresses.collect());
    }
    Ok(by_name)
}
