//! Receives and sends the raw packets of an interface, see packet(7).

use std::ffi::c_int;
use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

use rustix::net::netdevice;

/// Enough for the packets that arrive while the reading thread is not scheduled.
const RECEIVE_BUFFER_BYTES: c_int = 16 << 20;

/// An `AF_PACKET` socket on one interface.
pub(crate) struct PacketSocket {
    fd: OwnedFd,
}

/// Which packets a socket receives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// Incoming packets. A `virtio_net_hdr` in front of each describes its offloads.
    Incoming,
    /// Packets of both directions, without that header.
    Both,
    /// None: the socket only sends.
    Nothing,
}

impl PacketSocket {
    pub(crate) fn open(interface: &str, view: View) -> io::Result<Self> {
        // With protocol 0 the socket receives nothing before `bind`, so no packets of other interfaces.
        let fd = socket()?;
        let index =
            c_int::try_from(netdevice::name_to_index(&fd, interface)?).map_err(io::Error::other)?;
        if view == View::Nothing {
            return bind(fd.as_fd(), index, 0).map(|()| Self { fd });
        }
        set_option(
            fd.as_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            &RECEIVE_BUFFER_BYTES,
        )?;
        if view == View::Incoming {
            set_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1)?;
            set_option(
                fd.as_fd(),
                libc::SOL_PACKET,
                libc::PACKET_IGNORE_OUTGOING,
                &1,
            )?;
        }
        let promiscuous = libc::packet_mreq {
            mr_ifindex: index,
            mr_type: u16::try_from(libc::PACKET_MR_PROMISC)
                .expect("the kernel's field has 16 bits"),
            mr_alen: 0,
            mr_address: [0; 8],
        };
        set_option(
            fd.as_fd(),
            libc::SOL_PACKET,
            libc::PACKET_ADD_MEMBERSHIP,
            &promiscuous,
        )?;
        bind(fd.as_fd(), index, libc::ETH_P_ALL)?;
        Ok(Self { fd })
    }

    /// Reads one packet. Fails with `WouldBlock` if there is none.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(&self.fd, buffer)?)
    }

    pub(crate) fn send(&self, packet: &[u8]) -> io::Result<()> {
        rustix::io::write(&self.fd, packet)?;
        Ok(())
    }

    /// Whether its packets begin with their IP header, as those of a tunnel do.
    #[expect(unsafe_code, reason = "rustix has no address of packet sockets")]
    pub(crate) fn has_no_link_layer(&self) -> io::Result<bool> {
        let address = rustix::net::getsockname(&self.fd)?;
        // SAFETY: the storage has room for any address, and the kernel has written the start of this one.
        let kind = unsafe { (*address.as_ptr().cast::<libc::sockaddr_ll>()).sll_hatype };
        Ok(kind == libc::ARPHRD_NONE)
    }

    /// The time at which the kernel received the last packet that was read, since 1970.
    pub(crate) fn last_timestamp(&self) -> io::Result<Duration> {
        let time = timestamp(self.fd.as_fd())?;
        let seconds = u64::try_from(time.tv_sec).map_err(io::Error::other)?;
        let nanoseconds = u32::try_from(time.tv_nsec).map_err(io::Error::other)?;
        Ok(Duration::new(seconds, nanoseconds))
    }

    /// The number of packets that did not fit into the receive buffer since the last call.
    pub(crate) fn take_overruns(&self) -> io::Result<u64> {
        statistics(self.fd.as_fd()).map(|statistics| u64::from(statistics.tp_drops))
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[expect(
    unsafe_code,
    reason = "rustix opens no socket of AF_PACKET with protocol 0"
)]
fn socket() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: no pointer is passed.
    let fd = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just opened and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[expect(unsafe_code, reason = "rustix has no options of packet sockets")]
fn set_option<T>(fd: BorrowedFd<'_>, level: c_int, name: c_int, value: &T) -> io::Result<()> {
    let len = libc::socklen_t::try_from(size_of::<T>()).expect("an option has a few bytes");
    // SAFETY: the pointer and the length describe `value`, which outlives the call.
    let outcome =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const *value).cast(), len) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[expect(unsafe_code, reason = "rustix has no address of packet sockets")]
fn bind(fd: BorrowedFd<'_>, index: c_int, protocol: c_int) -> io::Result<()> {
    let protocol = u16::try_from(protocol)
        .expect("an EtherType has 16 bits")
        .to_be();
    let family = u16::try_from(libc::AF_PACKET).expect("an address family has 16 bits");
    // SAFETY: all fields of the address are numbers, for which zero is valid.
    let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
    (
        address.sll_family,
        address.sll_protocol,
        address.sll_ifindex,
    ) = (family, protocol, index);
    let len = libc::socklen_t::try_from(size_of_val(&address)).expect("an address has a few bytes");
    // SAFETY: the pointer and the length describe `address`, which outlives the call.
    let outcome = unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), len) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[expect(unsafe_code, reason = "rustix has no SIOCGSTAMPNS")]
fn timestamp(fd: BorrowedFd<'_>) -> io::Result<libc::timespec> {
    /// `SIOCGSTAMPNS` of socket(7), not in libc.
    const SIOCGSTAMPNS: libc::c_ulong = 0x8907;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the request writes one timespec, and the pointer points to one.
    let outcome = unsafe { libc::ioctl(fd.as_raw_fd(), SIOCGSTAMPNS, &raw mut time) };
    if outcome == 0 {
        Ok(time)
    } else {
        Err(io::Error::last_os_error())
    }
}

#[expect(unsafe_code, reason = "rustix has no options of packet sockets")]
fn statistics(fd: BorrowedFd<'_>) -> io::Result<libc::tpacket_stats> {
    let mut statistics = libc::tpacket_stats {
        tp_packets: 0,
        tp_drops: 0,
    };
    let mut len =
        libc::socklen_t::try_from(size_of_val(&statistics)).expect("an option has a few bytes");
    // SAFETY: the pointers point to the statistics and their length, which outlive the call.
    let outcome = unsafe {
        let value = (&raw mut statistics).cast();
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            value,
            &raw mut len,
        )
    };
    if outcome == 0 {
        Ok(statistics)
    } else {
        Err(io::Error::last_os_error())
    }
}
