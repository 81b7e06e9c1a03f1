//! Agents on lab nodes, with BPF programs in the kernel, a real etcd, and pods that the CNI plugin connects.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod announced_addresses;
mod cni;
mod full_maps;
mod host_ports;
mod hubble;
mod ipv6;
mod leftovers;
mod mesh;
mod monitor;
mod notices;
mod outside;
mod ping_pong;
mod policy;
mod repair;
mod sctp;
mod sockets;
mod uplinks;
mod world;
