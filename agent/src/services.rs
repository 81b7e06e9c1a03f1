//! What services need of a node besides BPF maps: announced addresses, ports for health checks, closed sockets.

pub(crate) mod address_announcer;
pub(crate) mod backend_health;
pub(crate) mod cilium_health;
pub(crate) mod health_check_ports;
pub(crate) mod kube_proxy_ports;
pub(crate) mod slow_start_file;
pub(crate) mod sockets;
