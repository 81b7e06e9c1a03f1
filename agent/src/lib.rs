//! The agent of a node, and the CNI plugin.
//!
//! ```text
//! store ── feeds ──► reconciler ──► BPF maps, routes        kubelet ──► landbridge-cni
//!                      ▲  │ ▲                                              │ Unix socket
//!            health ───┘  │ └──────────────── node_api ◄───────────────────┘
//!                         └── view ──► report ──► store, metrics
//! BPF programs ── events ──► flow ──► monitor ──► node_api ──► `landbridge-agent monitor`
//! reconciler ── local backends ──► health_check_ports ──► load balancers
//!     └──────── load balancer addresses ──► address_announcer ──► hosts in the same network
//! ```
//!
//! One task writes maps and routes (`reconciler`). `agent/mesh` decides what they contain, and is pure. Maps,
//! programs and routes stay in the kernel when the agent stops.
//!
//! A module uses only modules below it:
//!
//! ```text
//! agent                                            starts and stops everything
//! cleanup   cni_installation                       removes everything; installs the plugin on Kubernetes
//! node_api ─► monitor ─► flow
//! reconciler   report   metrics   sockets
//! view                                             read-only queries
//! endpoints                                        life of the pods' interfaces
//! datapath_writer        cni                       only writer of maps and routes; the plugin
//! node_network   state_dir
//! endpoint   routes   health   preflight   certificate   address_announcer
//! config   feeds   netlink   pod_cidr   sysctl …
//! ```

pub mod agent;
pub mod cleanup;
pub mod cni;
pub mod config;
pub mod hubble;
pub mod monitor;
pub mod preflight;

mod address_announcer;
mod certificate;
mod cni_installation;
mod datapath_writer;
mod endpoint;
mod endpoints;
mod faults;
mod feeds;
mod files;
mod firewall;
mod flow;
mod health;
mod health_check_ports;
mod heap;
mod icmp;
mod kube_proxy_ports;
mod local_ports;
mod map_pressure;
mod metrics;
mod netlink;
mod network_namespace;
mod node_api;
mod node_network;
mod pod_cidr;
mod reconciler;
mod report;
mod routes;
mod slow_start_file;
mod sockets;
mod state_dir;
mod sysctl;
mod view;
