//! The BPF maps that the proxy writes. The proxy receives them as file descriptors, so it needs no
//! access to the bpf filesystem.

use std::fmt;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use aya::Ebpf;
use aya::maps::{Array, HashMap, IterableMap as _, Map, MapData};
use landbridge_bpf_maps::{NAMED_ADDRESSES_LEN, NameEntry, NameKey, Proxy};
use landbridge_bpf_verdict::conntrack::coarse_time;

use crate::batch;
use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::{NAMED_ADDRESSES, PROXY};
use crate::map_usage::now;

/// The BPF maps for the proxy's liveness (`PROXY`) and for the addresses that DNS policies allow
/// (`NAMED_ADDRESSES`). The decisions that the datapath has cached per flow stay valid when these
/// maps change.
///
/// All methods fail with [`MapError::Kernel`] if the kernel refuses the access.
pub struct ProxyMaps {
    proxy: Array<MapData, Proxy>,
    addresses: HashMap<MapData, NameKey, NameEntry>,
}

#[expect(
    clippy::missing_errors_doc,
    reason = "the errors are documented on the type"
)]
impl ProxyMaps {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        Ok(Self::new(
            take(object, PROXY)?,
            take(object, NAMED_ADDRESSES)?,
        )?)
    }

    fn new(proxy: Map, addresses: Map) -> Result<Self, MapError> {
        Ok(Self {
            proxy: proxy.try_into().map_err(MapError::reading(PROXY))?,
            addresses: addresses
                .try_into()
                .map_err(MapError::reading(NAMED_ADDRESSES))?,
        })
    }

    /// Opens the maps from the file descriptors that another process has passed.
    pub fn from_fds(proxy: OwnedFd, addresses: OwnedFd) -> Result<Self, MapError> {
        let proxy = MapData::from_fd(proxy).map_err(MapError::reading(PROXY))?;
        let addresses = MapData::from_fd(addresses).map_err(MapError::reading(NAMED_ADDRESSES))?;
        Self::new(Map::Array(proxy), Map::HashMap(addresses))
    }

    /// Returns the file descriptor of the `PROXY` map, which records whether the proxy is alive.
    pub fn proxy_fd(&self) -> BorrowedFd<'_> {
        self.proxy.map().fd().as_fd()
    }

    /// Returns the file descriptor of the `NAMED_ADDRESSES` map, which holds the IPs that DNS
    /// policies allow.
    pub fn addresses_fd(&self) -> BorrowedFd<'_> {
        self.addresses.map().fd().as_fd()
    }

    /// Returns the current time in the coarse unit that the proxy maps use for timestamps.
    #[must_use]
    pub fn now() -> u32 {
        coarse_time(now())
    }

    pub fn proxy(&self) -> Result<Proxy, MapError> {
        self.proxy.get(&0, 0).map_err(MapError::reading(PROXY))
    }

    /// Returns whether the BPF programs consider the proxy alive, and therefore send packets to it.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.proxy()
            .is_ok_and(|proxy| Self::now() < proxy.alive_until)
    }

    /// Marks the proxy as alive for the next two seconds, so that the BPF programs send packets to it.
    pub fn keep_alive(&mut self) -> Result<(), MapError> {
        self.set_proxy(Proxy {
            alive_until: Self::now() + Self::time(2),
            ..self.proxy()?
        })
    }

    /// Converts seconds to the coarse time unit of the proxy maps, rounding up.
    #[must_use]
    pub const fn time(seconds: u32) -> u32 {
        coarse_time(seconds as u64 * 1_000_000_000) + 1
    }

    pub fn set_proxy(&mut self, proxy: Proxy) -> Result<(), MapError> {
        self.proxy
            .set(0, &proxy, 0)
            .map_err(|source| MapError::writing(PROXY, 1, source))
    }

    /// Looks up an IP that a DNS policy allows. Returns `None` if its entry is missing or cannot be
    /// read.
    #[must_use]
    pub fn address(&self, key: &NameKey) -> Option<NameEntry> {
        self.addresses.get(key, 0).ok()
    }

    /// Adds or updates an IP that a DNS policy allows. Fails with [`MapError::Full`] if the map is
    /// full.
    pub fn set_address(&mut self, key: &NameKey, entry: &NameEntry) -> Result<(), MapError> {
        self.addresses
            .insert(key, entry, 0)
            .map_err(|source| MapError::writing(NAMED_ADDRESSES, NAMED_ADDRESSES_LEN, source))
    }

    /// Removes an IP that a DNS policy allowed, and returns whether its entry existed.
    pub fn remove_address(&mut self, key: &NameKey) -> bool {
        self.addresses.remove(key).is_ok()
    }

    pub fn addresses(&self) -> Result<Vec<(NameKey, NameEntry)>, MapError> {
        let mut entries = Vec::new();
        batch::read(self.addresses.map().fd().as_fd(), |key, entry| {
            entries.push((key, entry));
        })
        .map_err(|source| MapError::reading(NAMED_ADDRESSES)(source.into()))?;
        Ok(entries)
    }
}

impl fmt::Debug for ProxyMaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyMaps").finish_non_exhaustive()
    }
}
