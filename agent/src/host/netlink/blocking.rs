//! A blocking netlink socket, for threads that enter the network namespaces of pods and for large dumps.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rtnetlink::packet_core::{
    NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use rustix::io::retry_on_intr;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto,
    socket_with,
};

/// The receive timeout. The kernel normally replies immediately, or not at all.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The receive buffer size in bytes. It exceeds the largest packet of a netlink dump.
const BUFFER_LEN: usize = 1 << 16;

/// A blocking netlink socket that operates in the network namespace of the thread that opened it.
pub(crate) struct BlockingSocket(OwnedFd);

impl BlockingSocket {
    /// Opens a socket for a netlink protocol. `None` is `NETLINK_ROUTE`.
    pub(crate) fn open(protocol: Option<Protocol>) -> io::Result<Self> {
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            protocol,
        )?;
        set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Sends a request, and passes each reply to `visit`. If `visit` returns false, the remaining
    /// replies stay unread in the socket.
    pub(crate) fn request<Reply: NetlinkDeserializable>(
        &self,
        request: impl NetlinkSerializable,
        flags: u16,
        mut visit: impl FnMut(Reply) -> bool,
    ) -> io::Result<()> {
        let mut request = NetlinkMessage::new(
            NetlinkHeader::default(),
            NetlinkPayload::InnerMessage(request),
        );
        request.header.flags = NLM_F_REQUEST | flags;
        request.finalize();

        let mut buffer = vec![0; BUFFER_LEN];
        request.serialize(&mut buffer);
        let kernel = SocketAddrNetlink::new(0, 0);
        sendto(
            &self.0,
            &buffer[..request.buffer_len()],
            SendFlags::empty(),
            &kernel,
        )?;

        loop {
            let (_, len) = retry_on_intr(|| recv(&self.0, &mut buffer[..], RecvFlags::empty()))?;
            let mut rest = buffer.get(..len).unwrap_or_default();

            // A datagram holds several netlink messages, each aligned to four bytes.
            while !rest.is_empty() {
                let reply = NetlinkMessage::<Reply>::deserialize(rest).map_err(io::Error::other)?;
                let reply_len = (reply.header.length as usize).next_multiple_of(4);
                rest = rest.get(reply_len..).unwrap_or_default();

                let expects_more = match reply.payload {
                    NetlinkPayload::InnerMessage(message) => visit(message),
                    NetlinkPayload::Error(error) if error.code.is_some() => {
                        return Err(error.to_io());
                    }
                    // A netlink error message without a code is an acknowledgement and ends the reply.
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => false,
                    _ => true,
                };
                if !expects_more {
                    return Ok(());
                }
            }
        }
    }
}
