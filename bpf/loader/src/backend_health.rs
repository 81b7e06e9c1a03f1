//! Access to the BPF maps for backend health: connection outcomes, open connections, and limits on
//! new connections.

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::AsFd as _;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{HashMap, IterableMap as _, MapData};
use landbridge_bpf_maps::{
    Address, Allowance, BACKEND_KEYS_LEN, BackendKey, ConnectStats, ConnectionEntry, ConnectionKey,
    Direction, Proxy,
};
use landbridge_bpf_verdict::{conntrack::is_open, packet::protocol::TCP};

use crate::batch;
use crate::connections::Connections;
use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_sizes::MapSizes;
use crate::map_specs::{ALLOWANCES, CONNECT_STATS, EXTERNAL_STATS};
use crate::map_usage::now;
use crate::typed_map::{Entries as _, KernelMap};

/// Reads connection statistics for service backends, and limits new connections to backends.
///
/// This uses the `CONNECT_STATS`, `EXTERNAL_STATS` and `ALLOWANCES` maps. Writing to them does not
/// require invalidating the flow cache.
pub struct BackendHealth {
    stats: HashMap<MapData, BackendKey, ConnectStats>,
    external_stats: HashMap<MapData, BackendKey, ConnectStats>,
    allowances: KernelMap<BackendKey, Allowance>,
    connections: Connections,
    /// The free connections of each backend with a connection limit, when the current recount began.
    free_before_recount: BTreeMap<BackendKey, i64>,
}

impl BackendHealth {
    /// Opens the backend health maps. This must run before [`DatapathMaps`](crate::DatapathMaps)
    /// takes ownership of the connection table, because this function opens that table too.
    pub(crate) fn take(object: &mut Ebpf, sizes: &MapSizes) -> Result<Self, DatapathError> {
        Ok(Self {
            stats: HashMap::try_from(take(object, CONNECT_STATS)?)
                .map_err(MapError::reading(CONNECT_STATS))?,
            external_stats: HashMap::try_from(take(object, EXTERNAL_STATS)?)
                .map_err(MapError::reading(EXTERNAL_STATS))?,
            allowances: KernelMap::new(ALLOWANCES, BACKEND_KEYS_LEN, take(object, ALLOWANCES)?)?,
            connections: Connections::of(object, sizes)?,
            free_before_recount: BTreeMap::new(),
        })
    }

    /// Returns and resets the per-backend connection statistics for pods and the node. External
    /// clients are included only if their statistics did not fit into `EXTERNAL_STATS`.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn take_stats(&mut self) -> Result<BTreeMap<BackendKey, ConnectStats>, MapError> {
        drain(CONNECT_STATS, &self.stats)
    }

    /// Creates empty statistics for `keys`, so that their results are counted even if the map
    /// fills up. The entries last until the next call to [`BackendHealth::take_stats`].
    pub fn reserve_stats(&mut self, keys: &[BackendKey]) {
        const BPF_NOEXIST: u64 = 1;

        for key in keys {
            // The insertion fails if the programs have already created the entry, or if the map is
            // full. The caller can do nothing about either.
            let _ = self
                .stats
                .insert(key, &ConnectStats::default(), BPF_NOEXIST);
        }
    }

    /// Returns and resets the per-backend connection statistics for external clients, whose source
    /// addresses may be spoofed.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn take_external_stats(&mut self) -> Result<BTreeMap<BackendKey, ConnectStats>, MapError> {
        drain(EXTERNAL_STATS, &self.external_stats)
    }

    /// Call this before counting the [open connections](Self::open_connections) from which new
    /// connection limits are computed.
    ///
    /// The count may miss connections that backends accept while it runs. The next call to
    /// [`Self::set_allowances`] therefore subtracts those connections from the limits.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn begin_recount(&mut self) -> Result<(), MapError> {
        let allowances = self.allowances.entries()?.into_iter();

        self.free_before_recount = allowances
            .filter(|(key, _)| key.service == BackendKey::UNKNOWN_SERVICE)
            .map(|(key, allowance)| (key, allowance.connections))
            .collect();
        Ok(())
    }

    /// Replaces all allowances. An allowance is the number of new connections that a backend may
    /// receive, and expires after `lifetime`.
    ///
    /// A UDP backend with an allowance of 0 also loses its existing flows. Connections that were
    /// opened since [`Self::begin_recount`] are subtracted from the connection limits, because the
    /// caller's count may lack them.
    ///
    /// # Errors
    /// [`MapError::Full`] if there are more than [`BACKEND_KEYS_LEN`] allowances, or
    /// [`MapError::Kernel`] if the kernel refuses access to the map.
    pub fn set_allowances(
        &mut self,
        allowances: &BTreeMap<BackendKey, u32>,
        lifetime: Duration,
    ) -> Result<(), MapError> {
        let current = self.allowances.entries()?;
        let free_before_recount = std::mem::take(&mut self.free_before_recount);
        let opened_during_recount = |key| match (free_before_recount.get(key), current.get(key)) {
            (Some(before), Some(now)) => before.saturating_sub(now.connections).max(0),
            _ => 0,
        };

        let stale_keys: Vec<_> = current
            .keys()
            .filter(|key| !allowances.contains_key(key))
            .copied()
            .collect();
        self.allowances
            .remove_all(&stale_keys)
            .map_err(|(_, error)| error)?;

        let expires_at =
            now().saturating_add(u64::try_from(lifetime.as_nanos()).unwrap_or(u64::MAX));
        let entries = allowances.iter().map(|(key, allowed_connections)| {
            let connections = if key.is_udp != 0 && *allowed_connections == 0 {
                Allowance::EJECTED
            } else {
                (i64::from(*allowed_connections) - opened_during_recount(key)).max(0)
            };
            let allowance = Allowance {
                connections,
                expires_at,
            };
            (*key, allowance)
        });

        let (keys, values): (Vec<_>, Vec<_>) = entries.unzip();
        self.allowances
            .upsert_all(&keys, &values)
            .map_err(|(_, error)| error)
    }

    /// Counts, by server address and port, the TCP connections that the server has not closed. The
    /// clients are this node's pods and external clients.
    ///
    /// This reads the whole connection table. Connections of deleted pods are skipped: `has_client`
    /// reports whether the pod with an address and [tag](landbridge_bpf_maps::Endpoint::tag) exists.
    pub fn open_connections(
        &self,
        has_client: impl Fn(&Address, u16) -> bool,
    ) -> BTreeMap<(Address, [u8; 2]), u32> {
        let now = now();
        let mut by_server: BTreeMap<_, OpenConnections> = BTreeMap::new();

        self.connections.each(|key, entry| {
            if key.protocol == TCP
                && key.direction == Direction::Egress as u8
                && is_open(&entry, now)
                && (key.endpoint_tag == 0 || has_client(&key.source, key.endpoint_tag))
            {
                let server = (key.destination, key.destination_port);
                by_server.entry(server).or_default().add(&key, &entry);
            }
        });

        by_server
            .into_iter()
            .map(|(server, open)| (server, open.total()))
            .collect()
    }
}

/// The open connections to one server, by how they reach it.
#[derive(Default)]
struct OpenConnections {
    direct: u32,
    /// The clients' connections that the proxy has intercepted.
    to_proxy: u32,
    /// The connections that the proxy has opened, from ports of [`Proxy::FIRST_PORT`] and above.
    from_proxy: u32,
}

impl OpenConnections {
    const fn add(&mut self, key: &ConnectionKey, entry: &ConnectionEntry) {
        if entry.flags & ConnectionEntry::PROXIED == 0 {
            self.direct += 1;
        } else if u16::from_be_bytes(key.source_port) < Proxy::FIRST_PORT {
            self.to_proxy += 1;
        } else {
            self.from_proxy += 1;
        }
    }

    /// Estimates how many connections the server has. A proxied connection usually has an entry for
    /// each side of the proxy. But the server may have closed an idle connection, and with L7 load
    /// balancing, only the proxy's connection has the server's address.
    fn total(&self) -> u32 {
        self.direct + self.to_proxy.max(self.from_proxy)
    }
}

fn drain(
    name: &'static str,
    map: &HashMap<MapData, BackendKey, ConnectStats>,
) -> Result<BTreeMap<BackendKey, ConnectStats>, MapError> {
    let mut stats_by_backend = BTreeMap::new();
    batch::drain(map.map().fd().as_fd(), |key, stats| {
        stats_by_backend.insert(key, stats);
    })
    .map_err(|source| MapError::reading(name)(source.into()))?;
    Ok(stats_by_backend)
}

impl fmt::Debug for BackendHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackendHealth").finish_non_exhaustive()
    }
}
