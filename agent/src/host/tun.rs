//! TUN and TAP interfaces. The kernel removes such an interface when its last file is closed.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;
use rustix::ioctl::{Updater, ioctl};

/// `struct ifreq` for `TUNSETIFF`.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    reserved: [u8; 22],
}

/// Whether a virtual interface carries IP packets (`IFF_TUN`) or Ethernet frames (`IFF_TAP`).
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Ip = 1,
    Ethernet = 2,
}

/// Tells the kernel not to prefix frames with a packet information header.
const IFF_NO_PI: u16 = 0x1000;

/// Creates a TUN or TAP interface, and returns its non-blocking file. `name` must be shorter than
/// 16 bytes.
#[expect(unsafe_code, reason = "rustix has no TUNSETIFF")]
pub(crate) fn open(name: &str, kind: Kind) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).map_err(io::Error::other)?;
    let file = options
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open("/dev/net/tun")?;

    let mut request = InterfaceRequest {
        name: [0; 16],
        flags: kind as u16 | IFF_NO_PI,
        reserved: [0; 22],
    };
    request.name[..name.len()].copy_from_slice(name.as_bytes());

    // SAFETY: the opcode is `TUNSETIFF`, which reads and writes a `struct ifreq`, and
    // `InterfaceRequest` has the same layout.
    unsafe {
        ioctl(
            &file,
            Updater::<0x4004_54ca, InterfaceRequest>::new(&mut request),
        )
    }?;
    Ok(file)
}
