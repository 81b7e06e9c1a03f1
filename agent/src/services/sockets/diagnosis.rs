//! Lists and destroys the sockets of one network namespace.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, recv, sendto, socket};

use super::message::{self, ConnectedSocket, FAMILY_IPV4, FAMILY_IPV6, Reply, SocketName, TCP, UDP};

/// The kernel replies at once, or not at all.
const TIMEOUT: Duration = Duration::from_secs(5);
/// More than the kernel writes into one packet of a dump.
const BUFFER_LEN: usize = 1 << 16;

/// A `sock_diag` connection in the network namespace of the thread that opened it.
pub(super) struct Diagnosis(OwnedFd);

impl Diagnosis {
    pub(super) fn open() -> io::Result<Self> {
        let socket = socket(AddressFamily::NETLINK, SocketType::RAW, Some(SOCK_DIAG))?;
        set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Lists all connected TCP and UDP sockets.
    pub(super) fn connected_sockets(&self) -> io::Result<Vec<ConnectedSocket>> {
        let mut found = Vec::new();
        for family in [FAMILY_IPV4, FAMILY_IPV6] {
            for protocol in [TCP, UDP] {
                self.request(&message::list(family, protocol), protocol, |socket| found.push(socket))?;
            }
        }
        Ok(found)
    }

    /// Lists the local addresses and ports of all sockets that accept connections or datagrams of any sender.
    pub(super) fn listening_sockets(&self, protocol: u8) -> io::Result<Vec<(IpAddr, u16)>> {
        let mut found = Vec::new();
        for family in [FAMILY_IPV4, FAMILY_IPV6] {
            self.request(&message::list_listening(family, protocol), protocol, |socket| {
                let (address, port) = socket.name.local();
                found.push((address.into(), port));
            })?;
        }
        Ok(found)
    }

    /// Destroys a socket. Its process gets the error `ECONNABORTED`. Returns false if the socket no longer
    /// exists.
    pub(super) fn destroy(&self, name: &SocketName) -> io::Result<bool> {
        match self.request(&message::destroy(name), name.protocol, |_| ()) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn request(
        &self,
        request: &[u8],
        protocol: u8,
        mut found: impl FnMut(ConnectedSocket),
    ) -> io::Result<()> {
        sendto(&self.0, request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
        let mut buffer = vec![0; BUFFER_LEN];
        loop {
            let (_, len) = recv(&self.0, &mut buffer[..], RecvFlags::empty())?;
            let mut rest = buffer.get(..len).unwrap_or_default();
            while let Some((reply, next)) = message::read(rest, protocol) {
                match reply {
                    Reply::Done => return Ok(()),
                    Reply::Error(number) => return Err(io::Error::from_raw_os_error(number)),
                    Reply::Socket(socket) => socket.into_iter().for_each(&mut found),
                }
                rest = next;
            }
        }
    }
}
