//! Manages the Linux host apart from BPF: interfaces, routes, kernel parameters and namespaces.

pub(crate) mod cpu_time;
pub(crate) mod firewall;
pub(crate) mod local_ports;
pub(crate) mod netlink;
pub(crate) mod network_namespace;
pub(crate) mod node_network;
pub(crate) mod pod_cidr;
pub(crate) mod pod_namespaces;
pub(crate) mod pod_network;
pub(crate) mod proxy_namespace;
pub(crate) mod repair_schedule;
pub(crate) mod routes;
pub(crate) mod sysctl;
pub(crate) mod tcp_md5;
pub(crate) mod tun;
