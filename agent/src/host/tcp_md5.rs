//! The TCP MD5 signature option (RFC 2385), with which BGP sessions are authenticated.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

use socket2::SockAddr;

const MAX_KEY_LEN: usize = 80;

/// The kernel's `struct tcp_md5sig` (`linux/tcp.h`).
#[repr(C)]
struct Md5Signature {
    address: libc::sockaddr_storage,
    flags: u8,
    prefix_len: u8,
    key_len: u16,
    interface: libc::c_int,
    key: [u8; MAX_KEY_LEN],
}

/// Makes `socket` sign its segments to `peer`, and drop segments from `peer` without the signature.
///
/// # Errors
/// If `key` has more than 80 bytes, or if the kernel lacks the option.
#[expect(unsafe_code, reason = "neither rustix nor socket2 has TCP_MD5SIG")]
pub(crate) fn set_key(socket: &impl AsFd, peer: IpAddr, key: &[u8]) -> io::Result<()> {
    let mut padded_key = [0; MAX_KEY_LEN];
    padded_key
        .get_mut(..key.len())
        .ok_or(io::ErrorKind::InvalidInput)?
        .copy_from_slice(key);

    let mut storage = SockAddr::from(SocketAddr::new(peer, 0)).as_storage();
    let signature = Md5Signature {
        // SAFETY: `sockaddr_storage` is the type that socket2's storage wraps on Linux.
        address: *unsafe { storage.view_as::<libc::sockaddr_storage>() },
        flags: 0,
        prefix_len: 0,
        key_len: u16::try_from(key.len()).map_err(io::Error::other)?,
        interface: 0,
        key: padded_key,
    };
    let len = libc::socklen_t::try_from(size_of::<Md5Signature>()).map_err(io::Error::other)?;

    // SAFETY: the pointer and the length describe `signature`, which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            (&raw const signature).cast(),
            len,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
