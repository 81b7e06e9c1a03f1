//! Lists and destroys the sockets of one network namespace, with the kernel's `sock_diag` interface.

use std::io;
use std::net::IpAddr;

use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, SockDiagDestroy, SockDiagMessage};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkSerializable};
use rustix::net::netlink::SOCK_DIAG;

use crate::host::netlink::blocking::BlockingSocket;

pub(super) use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};

/// A `sock_diag` connection in the network namespace of the thread that opened it.
pub(super) struct Diagnosis(BlockingSocket);

/// A socket, as the kernel identifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Socket {
    /// IP protocol number.
    pub(super) protocol: u8,
    pub(super) id: SocketId,
}

impl Socket {
    /// Returns the socket cookie, by which BPF programs identify the socket. The kernel reports the
    /// cookie as two 32-bit words, with the low word first.
    pub(super) fn cookie(&self) -> u64 {
        let halves = self.id.cookie.as_chunks().0;
        halves.iter().rev().fold(0, |cookie, half| {
            cookie << 32 | u64::from(u32::from_ne_bytes(*half))
        })
    }

    fn message(&self, states: StateFlags) -> SockDiagMessage {
        let Self {
            protocol,
            id: socket_id,
        } = self.clone();
        let family = if socket_id.source_address.is_ipv4() {
            AF_INET
        } else {
            AF_INET6
        };
        let extensions = ExtensionFlags::empty();
        SockDiagMessage::InetRequest(InetRequest {
            family,
            protocol,
            extensions,
            states,
            socket_id,
        })
    }
}

impl Diagnosis {
    pub(super) fn open() -> io::Result<Self> {
        BlockingSocket::open(Some(SOCK_DIAG)).map(Self)
    }

    /// Lists all connected sockets of the given IP protocols (TCP or UDP).
    pub(super) fn connected_sockets(&self, protocols: &[u8]) -> io::Result<Vec<Socket>> {
        let tcp_states =
            StateFlags::all() - StateFlags::TIME_WAIT - StateFlags::CLOSE - StateFlags::LISTEN;
        let list = |protocol: &u8| {
            self.list(
                *protocol,
                if *protocol == TCP {
                    &tcp_states
                } else {
                    &StateFlags::ESTABLISHED
                },
            )
        };
        Ok(protocols
            .iter()
            .map(list)
            .collect::<io::Result<Vec<_>>>()?
            .concat())
    }

    /// Lists the TCP connections on which the local side may still send, including half-closed ones.
    pub(super) fn sending_sockets(&self) -> io::Result<Vec<Socket>> {
        self.list(
            TCP,
            &(StateFlags::ESTABLISHED
                | StateFlags::CLOSE_WAIT
                | StateFlags::FIN_WAIT1
                | StateFlags::LAST_ACK),
        )
    }

    /// Lists the local addresses and ports of all sockets that accept connections or datagrams of any sender.
    pub(super) fn listening_sockets(&self, protocol: u8) -> io::Result<Vec<(IpAddr, u16)>> {
        // UDP has no `LISTEN` state. The kernel reports unconnected UDP sockets as `CLOSE`.
        let state = if protocol == TCP {
            StateFlags::LISTEN
        } else {
            StateFlags::CLOSE
        };
        let sockets = self.list(protocol, &state)?.into_iter();
        Ok(sockets
            .map(|Socket { id, .. }| (id.source_address.to_canonical(), id.source_port))
            .collect())
    }

    /// Destroys a socket. Its process gets the error `ECONNABORTED`. Returns false if the socket no longer
    /// exists.
    pub(super) fn destroy(&self, socket: &Socket) -> io::Result<bool> {
        match self.request(
            SockDiagDestroy::new(socket.message(StateFlags::all())),
            NLM_F_ACK,
        ) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn list(&self, protocol: u8, states: &StateFlags) -> io::Result<Vec<Socket>> {
        let mut sockets = Vec::new();
        for id in [SocketId::new_v4(), SocketId::new_v6()] {
            let request =
                Socket { protocol, id }.message(StateFlags::from_bits_retain(states.bits()));
            sockets.extend(
                self.request(request, NLM_F_DUMP)?
                    .into_iter()
                    .map(|id| Socket { protocol, id }),
            );
        }
        Ok(sockets)
    }

    /// Sends a `sock_diag` request to the kernel, and returns the socket IDs from the replies.
    fn request(&self, request: impl NetlinkSerializable, flags: u16) -> io::Result<Vec<SocketId>> {
        let mut sockets = Vec::new();
        self.0.request(request, flags, |reply| {
            if let SockDiagMessage::InetResponse(socket) = reply {
                sockets.push(socket.header.socket_id);
            }
            true
        })?;
        Ok(sockets)
    }
}
