//! Sockets that are connected to services, and the cookie of a network namespace.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};

use aya::Ebpf;
use aya::maps::{Array, HashMap, IterableMap as _, MapData, MapError as KernelError};
use landbridge_bpf_maps::{ConnectedSocket, SocketTranslation};
use rustix::net::{AddressFamily, SocketType};

use crate::batch;
use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::{CONNECTED, SOCKET_SERVICE};

/// Cookie of the calling thread's network namespace, a number that the kernel never reuses.
///
/// [`SocketEvent::namespace`](landbridge_bpf_maps::SocketEvent::namespace) has it, too.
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
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_NETNS_COOKIE, value, &raw mut len)
    };
    if outcome == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

/// Looks up the service that a connected socket has called.
pub struct ConnectedSockets {
    connected: Array<MapData, ConnectedSocket>,
    /// Sockets that found their entry of the array in use.
    rest: HashMap<MapData, u64, SocketTranslation>,
}

impl ConnectedSockets {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        let connected = Array::try_from(take(object, CONNECTED)?).map_err(MapError::reading(CONNECTED))?;
        let rest =
            HashMap::try_from(take(object, SOCKET_SERVICE)?).map_err(MapError::reading(SOCKET_SERVICE))?;
        Ok(Self { connected, rest })
    }

    /// Returns the pairs of service and backend that any socket of the node is connected to.
    ///
    /// # Errors
    /// [`MapError::Kernel`].
    pub fn translations(&self) -> Result<BTreeSet<SocketTranslation>, MapError> {
        let mut found = BTreeSet::new();
        batch::read(self.connected.map().fd().as_fd(), |_: u32, socket: ConnectedSocket| {
            if socket.socket_cookie != 0 {
                found.insert(socket.translation);
            }
        })
        .map_err(|source| MapError::reading(CONNECTED)(source.into()))?;
        batch::read(self.rest.map().fd().as_fd(), |_: u64, translation: SocketTranslation| {
            found.insert(translation);
        })
        .map_err(|source| MapError::reading(SOCKET_SERVICE)(source.into()))?;
        Ok(found)
    }

    /// Returns the service that the socket with this cookie has called, and its backend.
    ///
    /// The socket may have been closed or connected again since.
    ///
    /// # Errors
    /// [`MapError::Kernel`].
    pub fn translation(&self, cookie: u64) -> Result<Option<SocketTranslation>, MapError> {
        let socket =
            self.connected.get(&ConnectedSocket::index(cookie), 0).map_err(MapError::reading(CONNECTED))?;
        if socket.socket_cookie == cookie {
            return Ok(Some(socket.translation));
        }
        match self.rest.get(&cookie, 0) {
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
