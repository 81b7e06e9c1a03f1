//! Finds the user who has opened a connection on this machine.
//!
//! Any local user can connect to 127.0.0.1, and can read the link with its token from the browser's
//! command line. Linux reports the owner of each socket, so other users can be refused. On other
//! systems, only the token protects the data.

use std::net::{Ipv4Addr, SocketAddr};
use std::{env, fs};

/// Whether the client socket belongs to the current user, the user who ran sudo, or root.
pub(super) fn is_allowed(client: SocketAddr, server: SocketAddr) -> bool {
    if !cfg!(target_os = "linux") {
        return true;
    }

    let owner = ["tcp", "tcp6"].into_iter().find_map(|table| {
        let table = fs::read_to_string(format!("/proc/self/net/{table}")).ok()?;
        owner(&table, client, server)
    });
    let caller = env::var("SUDO_UID").ok().and_then(|user| user.parse().ok());
    let allowed = [Some(rustix::process::geteuid().as_raw()), caller, Some(0)];
    owner.is_some() && allowed.contains(&owner)
}

/// Looks up the UID of the client socket in a kernel socket table (`proc_net_tcp(5)`).
fn owner(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let client = column(client)?;
    let server = column(server)?;

    table.lines().skip(1).find_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, local, remote, _, _, _, _, user, ..] = columns[..] else {
            return None;
        };
        // Compare only the end of each address, because the kernel's IPv6 socket table lists IPv4
        // addresses in their IPv4-mapped form.
        if local.ends_with(&client) && remote.ends_with(&server) {
            user.parse().ok()
        } else {
            None
        }
    })
}

/// Formats an IPv4 socket address as the socket table does, with the IP in native byte order, such
/// as `0100007F:1F90`.
fn column(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let ip: Ipv4Addr = *address.ip();
    Some(format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(ip.octets()),
        address.port()
    ))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_owner_of_the_clients_socket_is_found() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (_, address) = listener.accept().unwrap();
        let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
        let own = rustix::process::geteuid().as_raw();
        assert_eq!(
            owner(&table, address, client.peer_addr().unwrap()),
            Some(own)
        );
        assert_eq!(owner(&table, address, address), None, "another connection");
        assert!(is_allowed(address, client.peer_addr().unwrap()));
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn other_users_are_seen_over_ipv6_too() {
        let table = "  sl  local_address remote_address st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0000000000000000FFFF00000100007F:A1B2 0000000000000000FFFF00000100007F:1F90 01 00000000:00000000 00:00000000 00000000  1001        0 5 1\n";
        let at = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        assert_eq!(owner(table, at(0xa1b2), at(8080)), Some(1001));
        assert_eq!(
            owner(table, at(8080), at(0xa1b2)),
            None,
            "the server's side"
        );
    }
}
