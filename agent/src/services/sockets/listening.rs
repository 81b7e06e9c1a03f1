//! Finds out whether a process of a pod listens at a port.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::thread;

use landbridge_daemon::chain;
use tracing::debug;

use super::diagnosis::{Diagnosis, TCP, UDP};
use crate::host::network_namespace;

/// Whether a process in a pod accepts connections from other hosts at a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Listening {
    Yes,
    OnlyAtLoopback,
    /// The pod has a service mesh sidecar, which intercepts connections to every port.
    Sidecar,
    No {
        /// The ports on which the pod does accept outside connections, to suggest as alternatives.
        others: BTreeSet<u16>,
    },
}

/// Ports to which Istio and Linkerd redirect the connections of a pod.
const SIDECAR_PORTS: [u16; 2] = [15006, 4143];

/// Checks whether a process listens on `port` in the network namespace at `path`. Returns `None`
/// for protocols other than TCP and UDP, or if the namespace no longer exists.
pub(crate) fn listening(path: &Path, protocol: u8, port: u16) -> Option<Listening> {
    if !matches!(protocol, TCP | UDP) {
        return None;
    }

    let list = || {
        network_namespace::enter(path)?;
        Diagnosis::open()?.listening_sockets(protocol)
    };
    // List the sockets on a temporary thread, because a thread that has entered the pod's network
    // namespace cannot return to the node's.
    let listing = thread::scope(|scope| scope.spawn(list).join());
    let listing = listing.unwrap_or_else(|_| Err(io::ErrorKind::Other.into()));
    let sockets = listing
        .inspect_err(|error| debug!(?path, error = chain(error), "sockets not listed"))
        .ok()?;
    Some(evaluate(&sockets, port))
}

fn evaluate(sockets: &[(IpAddr, u16)], port: u16) -> Listening {
    let is_open = |address: &IpAddr| !address.to_canonical().is_loopback();
    let at_port = || {
        sockets
            .iter()
            .filter(|(_, local_port)| *local_port == port)
            .map(|(address, _)| address)
    };

    if at_port().any(is_open) {
        Listening::Yes
    } else if at_port().next().is_some() {
        Listening::OnlyAtLoopback
    } else if sockets.iter().any(|(_, port)| SIDECAR_PORTS.contains(port)) {
        Listening::Sidecar
    } else {
        let others = sockets
            .iter()
            .filter(|(address, _)| is_open(address))
            .map(|(_, port)| *port);
        Listening::No {
            others: others.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn sockets_of_this_process_are_found() {
        let here = Path::new("/proc/self/ns/net");
        let everywhere = TcpListener::bind("0.0.0.0:0").unwrap();
        let loopback = TcpListener::bind("127.0.0.1:0").unwrap();
        let datagrams = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = |address: io::Result<std::net::SocketAddr>| address.unwrap().port();
        let sockets = |protocol| {
            Diagnosis::open()
                .unwrap()
                .listening_sockets(protocol)
                .unwrap()
        };
        let open = port(everywhere.local_addr());
        assert_eq!(evaluate(&sockets(TCP), open), Listening::Yes);
        assert_eq!(
            evaluate(&sockets(TCP), port(loopback.local_addr())),
            Listening::OnlyAtLoopback
        );
        assert_eq!(
            evaluate(&sockets(UDP), port(datagrams.local_addr())),
            Listening::Yes
        );
        let Listening::No { others } = evaluate(&sockets(TCP), 1) else {
            panic!("nothing listens at port 1")
        };
        assert!(others.contains(&open));
        let of_sidecar = [("0.0.0.0".parse().unwrap(), 15006)];
        assert_eq!(evaluate(&of_sidecar, 80), Listening::Sidecar);
        assert_eq!(listening(here, 1, 8), None, "ICMP has no ports");
    }
}
