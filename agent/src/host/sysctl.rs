//! Sets the kernel parameters that packet forwarding needs. The agent writes a parameter only if
//! its value differs.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::mount::{MountFlags, mount_remount};
use tracing::info;

/// The directory with the IPv4 sysctls of the calling thread's network namespace.
const FOLDER: &str = "/proc/sys/net/ipv4";

/// A kernel parameter cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot set {} to {value}: check that /proc/sys is writable", path.display())]
pub(crate) struct SysctlError {
    path: PathBuf,
    value: String,
    source: io::Error,
}

/// The strict mode of the reverse path filter, in which a packet must arrive on the interface that
/// leads back to its source (Linux `ip-sysctl`, `rp_filter`).
const STRICT: u8 = 1;
/// The loose mode of the reverse path filter, in which any interface may lead back to a packet's
/// source.
const LOOSE: u8 = 2;

/// Enables forwarding of IPv4 packets.
pub(crate) fn allow_forwarding() -> Result<(), SysctlError> {
    // Write only if forwarding is off, because the write resets other parameters of all interfaces.
    set(&setting("ip_forward"), 1, |current| current == 1)
}

/// Enables IP forwarding on one interface, because network managers configure it per interface.
pub(crate) fn allow_forwarding_at(interface: &str, has_ipv6: bool) -> Result<(), SysctlError> {
    set(
        &setting("conf").join(interface).join("forwarding"),
        1,
        |current| current == 1,
    )?;

    // The IPv6 sysctl is missing if the interface's MTU is too small for IPv6. Skip it then.
    let forwarding6 = setting6(interface, "forwarding");
    if has_ipv6 && forwarding6.exists() {
        set(&forwarding6, 1, |current| current != 0)?;
    }
    Ok(())
}

/// Returns whether a network interface with this name exists in the current namespace.
pub(crate) fn has_interface(interface: &str) -> bool {
    reverse_path(interface).exists()
}

/// Replaces the strict reverse path filter of an interface by a loose one.
///
/// Routes can be asymmetric for two reasons. Without masquerading, packets from a pod to another
/// node's IP leave through an uplink, but the replies arrive through the overlay. And on a node
/// with several uplinks, clients behind one uplink may connect to the IP of another uplink.
pub(crate) fn accept_asymmetric_routes(interface: &str) -> Result<(), SysctlError> {
    let all = read(&reverse_path("all"), LOOSE)?;
    set(&reverse_path(interface), LOOSE, |current| {
        !is_strict(all, current)
    })
}

/// Enables forwarding of IPv6 packets. Call [`accept_router_advertisements`] first.
pub(crate) fn allow_forwarding6() -> Result<(), SysctlError> {
    set(&setting6("all", "forwarding"), 1, |current| current == 1)
}

/// Keeps an interface accepting router advertisements, which a forwarding node ignores by default.
pub(crate) fn accept_router_advertisements(interface: &str) -> Result<(), SysctlError> {
    let accept = setting6(interface, "accept_ra");
    // The sysctl is missing if the interface's MTU is too small for IPv6. Skip it then.
    if accept.exists() && read(&accept, ACCEPT_ALWAYS)? == Some(ACCEPT) {
        set(&accept, ACCEPT_ALWAYS, |_| false)?;
    }
    Ok(())
}

/// The `accept_ra` value that accepts router advertisements unless forwarding is enabled (Linux
/// `ip-sysctl`).
const ACCEPT: u8 = 1;
/// The `accept_ra` value that accepts router advertisements even if forwarding is enabled.
const ACCEPT_ALWAYS: u8 = 2;

/// Enables or disables IPv6 on an interface.
///
/// With IPv6 disabled, the kernel sends no IPv6 packets of its own, which the datapath would drop.
///
/// # Errors
/// [`SysctlError`], also if `on` is true and the kernel has no IPv6.
pub(crate) fn set_ipv6(interface: &str, on: bool) -> Result<(), SysctlError> {
    let path = setting6(interface, "disable_ipv6");
    let value = u8::from(!on);
    if on || path.exists() {
        set(&path, value, |current| current == value)
    } else {
        Ok(())
    }
}

/// Stops the kernel from generating an IPv6 link-local address for an interface. Nothing on the
/// link would reply to packets from that address.
pub(crate) fn disable_link_local_address(interface: &str) -> Result<(), SysctlError> {
    const NONE: u8 = 1;
    set(&setting6(interface, "addr_gen_mode"), NONE, |current| {
        current == NONE
    })
}

/// Makes an interface answer proxy ARP and proxy NDP requests immediately, instead of after the
/// default delay of up to 800 ms.
pub(crate) fn answer_for_proxy_neighbours(interface: &str) -> Result<(), SysctlError> {
    set(
        &setting("neigh").join(interface).join("proxy_delay"),
        0,
        |current| current == 0,
    )?;

    let delay = Path::new("/proc/sys/net/ipv6/neigh")
        .join(interface)
        .join("proxy_delay");
    if delay.exists() {
        set(&delay, 0, |current| current == 0)?;
        set(&setting6(interface, "proxy_ndp"), 1, |current| current == 1)?;
    }
    Ok(())
}

/// Sets the kernel parameters of the proxy's network namespace. Its ephemeral ports start at
/// `first_port`.
pub(crate) fn prepare_for_proxy(first_port: u16, has_ipv6: bool) -> Result<(), SysctlError> {
    write(&setting("ip_unprivileged_port_start"), "0")?;
    write(
        &setting("ip_local_port_range"),
        &format!("{first_port} {}", u16::MAX),
    )?;

    // Make each accepted socket inherit the firewall mark of its SYN packet.
    write(&setting("tcp_fwmark_accept"), "1")?;
    // Make a TCP reset inherit the firewall mark of the packet that caused it, because the mark
    // selects the route.
    write(&setting("fwmark_reflect"), "1")?;
    if has_ipv6 {
        write(Path::new("/proc/sys/net/ipv6/fwmark_reflect"), "1")?;
    }

    // Disable `TIME_WAIT`, so that closed connections do not tie up source ports. In the proxy's
    // namespace, each client has only a few thousand source ports per server.
    write(&setting("tcp_max_tw_buckets"), "0")?;
    ["all", landbridge_proxy_contract::control::INTERFACE]
        .into_iter()
        .try_for_each(disable_reverse_path_filter)
}

/// Disables the reverse path filter, which new namespaces inherit. The filter would drop all
/// packets on an interface without addresses.
pub(crate) fn disable_reverse_path_filter(interface: &str) -> Result<(), SysctlError> {
    write(&reverse_path(interface), "0")
}

/// Makes the kernel forget the path MTUs that it has learned for IPv4.
///
/// # Errors
/// If the parameter cannot be written.
pub(crate) fn forget_path_mtus() -> Result<(), SysctlError> {
    write(&setting("route/flush"), "1")
}

/// Whether the kernel has IPv6 at all. It has none if it was booted with `ipv6.disable=1`.
pub(crate) fn kernel_has_ipv6() -> bool {
    setting6("all", "disable_ipv6").exists()
}

fn setting6(interface: &str, name: &str) -> PathBuf {
    Path::new("/proc/sys/net/ipv6/conf")
        .join(interface)
        .join(name)
}

/// Returns whether reverse path filtering is strict. The kernel uses the higher of the interface's
/// setting and the `all` setting.
fn is_strict(all: Option<u8>, interface: u8) -> bool {
    all.map_or(interface, |all| all.max(interface)) == STRICT
}

fn setting(name: &str) -> PathBuf {
    Path::new(FOLDER).join(name)
}

fn reverse_path(interface: &str) -> PathBuf {
    setting("conf").join(interface).join("rp_filter")
}

fn set(path: &Path, value: u8, is_accepted: impl FnOnce(u8) -> bool) -> Result<(), SysctlError> {
    if read(path, value)?.is_some_and(is_accepted) {
        return Ok(());
    }
    write(path, &value.to_string())?;
    info!(parameter = %path.display(), value, "kernel parameter set");
    Ok(())
}

fn write(path: &Path, value: &str) -> Result<(), SysctlError> {
    let write = || fs::write(path, value);
    let written = match write() {
        // Container runtimes mount `/proc/sys` read-only, but the agent may remount it for itself.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            make_writable().and_then(|()| write())
        }
        written => written,
    };
    written.map_err(failed(path, value))
}

/// Makes `/proc/sys` writable in the mount namespace of this process.
fn make_writable() -> io::Result<()> {
    let flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(mount_remount("/proc/sys", flags, "")?)
}

/// Reads a sysctl, and returns `None` if its content is not a `u8`. `value` is the value that the
/// caller intends to set, and is used only in the error message.
fn read(path: &Path, value: u8) -> Result<Option<u8>, SysctlError> {
    Ok(fs::read_to_string(path)
        .map_err(failed(path, value))?
        .trim()
        .parse()
        .ok())
}

fn failed(path: &Path, value: impl std::fmt::Display) -> impl FnOnce(io::Error) -> SysctlError {
    move |source| SysctlError {
        path: path.to_owned(),
        value: value.to_string(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_larger_rp_filter_value_applies() {
        let strict = [(0, 1), (1, 0), (1, 1)];
        for (all, interface) in
            (0..=2).flat_map(|all| (0..=2).map(move |interface| (all, interface)))
        {
            assert_eq!(
                is_strict(Some(all), interface),
                strict.contains(&(all, interface))
            );
        }
    }
}
