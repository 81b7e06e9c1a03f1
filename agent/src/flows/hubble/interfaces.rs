//! Converts between the names and indexes of network interfaces, because flows only record the index.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use landbridge_api::hubble::flow::NetworkInterface;
use rustix::net::{AddressFamily, SocketType, netdevice};

/// The maximum number of interface names cached per Hubble client. Without a limit, pod churn would
/// make the cache grow forever.
const MAX_NAMES: usize = 1024;

/// A cache of interface names by index.
#[derive(Debug, Default)]
pub(super) struct InterfaceNames(BTreeMap<u32, String>);

impl InterfaceNames {
    /// Returns the name of the interface with this index, or an empty string if the interface no
    /// longer exists.
    pub(super) fn get(&mut self, index: u32) -> String {
        if self.0.len() >= MAX_NAMES {
            self.0.clear();
        }
        let find = || netdevice::index_to_name(socket()?, index).ok();
        self.0
            .entry(index)
            .or_insert_with(|| find().unwrap_or_default())
            .clone()
    }
}

/// Returns the index of an interface. `None` if it does not exist.
pub(super) fn interface_index(interface: &NetworkInterface) -> Option<u32> {
    if interface.name.is_empty() {
        return Some(interface.index);
    }
    let index = netdevice::name_to_index(socket()?, &interface.name).ok()?;
    (interface.index == 0 || interface.index == index).then_some(index)
}

fn socket() -> Option<OwnedFd> {
    rustix::net::socket(AddressFamily::UNIX, SocketType::DGRAM, None).ok()
}
