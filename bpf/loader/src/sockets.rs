//! Sockets that are connected to services, and the cookie of a network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use aya::Ebpf;
use aya::maps::{Array, HashMap, IterableMap as _, MapData, MapError as KernelError};
use landbridge_bpf_maps::{
    Address, ConnectedSocket, ServiceFlow, ServiceFlowKey, SocketTranslation,
};
use rustix::net::{AddressFamily, SocketType};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::{CONNECTED, SERVICE_FLOWS, SOCKET_SERVICE};
use crate::typed_map::remove_matching;
use crate::{batch, growth};

/// Cookie of the calling thread's network namespace, a number that the kernel never reuses.
///
/// [`SocketEvent::namespace`](landbridge_bpf_maps::SocketEvent::namespace) holds the same cookie.
///
/// # Errors
/// The error of the kernel.
pub fn namespace_cookie() -> io::Result<u64> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let mut cookie = 0u64;
    let mut len = libc::socklen_t::try_from(size_of::<u64>()).map_err(io::Error::other)?;

    #[expect(unsafe_code, reason = "rustix does not support this option")]
    // SAFETY: the kernel writes at most `len` bytes, the size of `cookie`.
    let outcome = unsafe {
        let value = (&raw mut cookie).cast();
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            value,
            &raw mut len,
        )
    };

    if outcome == 0 {
        Ok(cookie)
    } else {
        Err(io::Error::last_os_error())
    }
}

type Translations = HashMap<MapData, u64, SocketTranslation>;

/// A shared handle to the `SOCKET_SERVICE` map. When a larger map replaces that map, all clones of
/// the handle switch to the new map together.
#[derive(Clone)]
pub(crate) struct SocketMap(Arc<RwLock<Translations>>);

impl SocketMap {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        let map = HashMap::try_from(take(object, SOCKET_SERVICE)?)
            .map_err(MapError::reading(SOCKET_SERVICE))?;
        Ok(Self(Arc::new(RwLock::new(map))))
    }

    fn current(&self) -> RwLockReadGuard<'_, Translations> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn each(&self, mut visit: impl FnMut(SocketTranslation)) -> Result<(), MapError> {
        batch::read(self.current().map().fd().as_fd(), |_: u64, translation| {
            visit(translation);
        })
        .map_err(|source| MapError::reading(SOCKET_SERVICE)(source.into()))
    }

    pub(crate) fn count(&self) -> Result<u32, MapError> {
        let mut count = 0;
        self.each(|_| count += 1)?;
        Ok(count)
    }

    /// Completes a resize of the `SOCKET_SERVICE` map by pointing all clones of this handle at
    /// `larger`, which the BPF programs must already use. Copies the old map's entries once more,
    /// to include sockets that connected during the resize.
    pub(crate) fn replace(&self, larger: &Self) -> Result<(), MapError> {
        let mut old_map = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let mut new_map = larger.0.write().unwrap_or_else(PoisonError::into_inner);

        growth::copy::<u64, SocketTranslation>(SOCKET_SERVICE, old_map.map(), new_map.map())?;
        std::mem::swap(&mut *old_map, &mut *new_map);
        Ok(())
    }
}

/// Looks up the service address to which a socket originally connected, and the selected backend.
pub struct ConnectedSockets {
    connected: Array<MapData, ConnectedSocket>,
    /// Holds the service and backend of each socket whose slot in the `connected` array is already
    /// taken by another socket.
    rest: SocketMap,
    service_flows: MapData,
}

/// A service and its backend, to which the datapath translates the packets of TCP connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PacketTranslation {
    pub translation: SocketTranslation,
    /// Whether the clients are outside of the node's pods.
    pub is_external: bool,
}

impl PacketTranslation {
    /// Returns `None` unless the NAT entry is for the requests of a TCP connection.
    fn of(key: &ServiceFlowKey, entry: &ServiceFlow) -> Option<Self> {
        let is_tcp = i32::from(key.protocol) == libc::IPPROTO_TCP;
        let is_request = key.direction == ServiceFlowKey::TO_SERVICE;

        (is_tcp && is_request).then_some(Self {
            translation: SocketTranslation {
                service: key.server,
                service_port: key.server_port,
                backend: entry.address,
                backend_port: entry.port,
            },
            is_external: key.endpoint_tag == 0,
        })
    }
}

/// The address and port of a connection's client and then of its server, as the client sees them.
pub type ConnectionEnds = [(Address, [u8; 2]); 2];

impl ConnectedSockets {
    /// Opens the socket maps. `pins` is the directory in which the maps are pinned.
    pub(crate) fn take(
        object: &mut Ebpf,
        pins: &Path,
        rest: SocketMap,
    ) -> Result<Self, DatapathError> {
        let service_flows = MapData::from_pin(pins.join(SERVICE_FLOWS))
            .map_err(MapError::reading(SERVICE_FLOWS))?;
        let connected =
            Array::try_from(take(object, CONNECTED)?).map_err(MapError::reading(CONNECTED))?;
        Ok(Self {
            connected,
            rest,
            service_flows,
        })
    }

    /// Returns the backend of each pod TCP connection that was redirected away from its first
    /// backend during the handshake. The result includes closed connections.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn redirected(&self) -> Result<BTreeMap<ConnectionEnds, (Address, [u8; 2])>, MapError> {
        let mut backends = BTreeMap::new();
        batch::read(
            self.service_flows.fd().as_fd(),
            |key: ServiceFlowKey, entry: ServiceFlow| {
                if entry.position == ServiceFlow::REDIRECTED && key.endpoint_tag != 0 {
                    let ends = [(key.client, key.client_port), (key.server, key.server_port)];
                    backends.insert(ends, (entry.address, entry.port));
                }
            },
        )
        .map_err(|source| MapError::reading(SERVICE_FLOWS)(source.into()))?;
        Ok(backends)
    }

    /// Returns the translations of all TCP connections that have a NAT entry, including closed ones.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn packet_translations(&self) -> Result<BTreeSet<PacketTranslation>, MapError> {
        let mut translations = BTreeSet::new();
        batch::read(self.service_flows.fd().as_fd(), |key, entry| {
            translations.extend(PacketTranslation::of(&key, &entry));
        })
        .map_err(|source| MapError::reading(SERVICE_FLOWS)(source.into()))?;
        Ok(translations)
    }

    /// Deletes the NAT entries with these translations. The next packet of such a connection goes to a
    /// current backend of the service, which resets it.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn forget(&self, translations: &BTreeSet<PacketTranslation>) -> Result<(), MapError> {
        remove_matching(SERVICE_FLOWS, &self.service_flows, |key, entry| {
            PacketTranslation::of(key, entry)
                .is_some_and(|translation| translations.contains(&translation))
        })
    }

    /// Returns the pairs of service and backend that any socket of the node is connected to.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn translations(&self) -> Result<BTreeSet<SocketTranslation>, MapError> {
        let mut translations = BTreeSet::new();
        batch::read(
            self.connected.map().fd().as_fd(),
            |_: u32, socket: ConnectedSocket| {
                if ![ConnectedSocket::FREE, ConnectedSocket::WRITING]
                    .contains(&socket.socket_cookie)
                {
                    translations.insert(socket.translation);
                }
            },
        )
        .map_err(|source| MapError::reading(CONNECTED)(source.into()))?;

        self.rest.each(|translation| {
            translations.insert(translation);
        })?;
        Ok(translations)
    }

    /// Returns the service to which the socket with this cookie connected, and the selected backend.
    ///
    /// The socket may have been closed or connected again since.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn translation(&self, cookie: u64) -> Result<Option<SocketTranslation>, MapError> {
        let socket = self
            .connected
            .get(&ConnectedSocket::index(cookie), 0)
            .map_err(MapError::reading(CONNECTED))?;
        if socket.socket_cookie == cookie {
            return Ok(Some(socket.translation));
        }

        match self.rest.current().get(&cookie, 0) {
            Ok(translation) => Ok(Some(translation)),
            Err(KernelError::KeyNotFound) => Ok(None),
            Err(error) => Err(MapError::reading(SOCKET_SERVICE)(error)),
        }
    }
}

impl fmt::Debug for ConnectedSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectedSockets").finish_non_exhaustive()
    }
}
