//! Calls bpf(2) for commands that aya does not offer.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

/// The first bytes of `union bpf_attr` (`include/uapi/linux/bpf.h`). The kernel takes the rest as zero.
pub(crate) type Attributes = [u64; 16];

/// Packs two consecutive `u32` fields of the kernel's `bpf_attr` into one 64-bit word.
pub(crate) fn pair(first: i32, second: i32) -> io::Result<u64> {
    let first = u32::try_from(first).map_err(|_| io::ErrorKind::InvalidInput)?;
    let second = u32::try_from(second).map_err(|_| io::ErrorKind::InvalidInput)?;

    let mut bytes = [0; 8];
    bytes[..4].copy_from_slice(&first.to_ne_bytes());
    bytes[4..].copy_from_slice(&second.to_ne_bytes());
    Ok(u64::from_ne_bytes(bytes))
}

#[expect(unsafe_code, reason = "no safe crate wraps this system call")]
pub(crate) fn bpf(command: libc::c_long, attributes: &mut Attributes) -> io::Result<libc::c_long> {
    // SAFETY: the kernel accesses no more than the given size of the attributes. The pointers in them stay
    // valid for the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            attributes.as_mut_ptr(),
            size_of::<Attributes>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Takes ownership of a file descriptor that the [`bpf`] system call has returned.
#[expect(unsafe_code, reason = "the kernel returns the descriptor as a number")]
pub(crate) fn owned(descriptor: libc::c_long) -> io::Result<OwnedFd> {
    let descriptor = i32::try_from(descriptor).map_err(io::Error::other)?;
    // SAFETY: the kernel has just opened the descriptor, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
