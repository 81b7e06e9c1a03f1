//! Replaces or detaches the program of a pinned link.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::syscall::{Attributes, bpf, owned, pair};

const BPF_OBJ_GET: libc::c_long = 7;
const BPF_LINK_UPDATE: libc::c_long = 29;
const BPF_LINK_DETACH: libc::c_long = 34;

/// Replaces the program of the link that is pinned at `path` atomically. Both programs must have the same
/// type.
///
/// # Errors
/// The error of the kernel: `ENOLINK` if the interface or cgroup of the link no longer exists.
pub(crate) fn replace_program(path: &Path, program: BorrowedFd<'_>) -> io::Result<()> {
    let link = open(path)?;
    let mut update: Attributes = [0; 16];
    // Pass the link and its new program in the `bpf_attr` fields `link_fd` and `new_prog_fd`.
    update[0] = pair(link.as_raw_fd(), program.as_raw_fd())?;
    bpf(BPF_LINK_UPDATE, &mut update).map(drop)
}

/// Immediately detaches the program of the link that is pinned at `path`. Deleting the pin also
/// detaches the program, but only after a delay during which it cannot be attached again.
///
/// # Errors
/// The error of the kernel.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    let link = open(path)?;
    let mut detach: Attributes = [0; 16];
    // Pass the link to detach in the `bpf_attr` field `link_fd`.
    detach[0] = pair(link.as_raw_fd(), 0)?;
    bpf(BPF_LINK_DETACH, &mut detach).map(drop)
}

fn open(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut get: Attributes = [0; 16];
    // Pass the path of the pinned link in the `bpf_attr` field `pathname`.
    get[0] = path.as_ptr() as u64;
    owned(bpf(BPF_OBJ_GET, &mut get)?)
}
