//! Tests that need more than one crate. They are one binary, because linking takes most of the build time.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod apply;
mod certificates;
mod control_plane;
mod crash;
mod datapath;
mod direct_peers;
mod dns_policies;
mod documents;
mod edge;
mod encryption;
mod etcd;
mod external_etcd;
mod external_traffic;
mod failover;
mod flow_clients;
mod flow_relay;
mod guarantees;
mod host_policies;
mod hubble;
mod installation;
mod ipv6_clusters;
mod kernels;
mod launcher;
mod layer7;
mod monitoring;
mod name_service;
mod outages;
mod proxies;
mod release;
mod scene;
mod tailscale;
mod traffic;
mod two_clusters;
mod uplinks;
mod why;
