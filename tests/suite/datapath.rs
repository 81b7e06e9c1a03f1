//! Tests of the whole datapath in the kernel: programs, maps and loader, mostly between the hosts of a lab.
//!
//! The tests take the place of the agent: they write the maps and send packets.

mod clsact;
mod connection_retries;
mod connections;
mod direct;
mod drop_reasons;
mod ejections;
mod events;
mod external_services;
mod faults;
mod fences;
pub(super) mod fixture;
mod fragments;
mod full_maps;
mod fuzz;
mod injected_faults;
mod ipcache;
mod ipv6;
mod maglev;
mod maps;
mod masquerade;
mod meeting_translations;
mod mtu;
mod overlay;
mod packet_services;
mod packets;
mod policy;
mod refusals;
mod services;
mod settings;
mod socket_events;
mod takeover;
mod trial;
mod versions;
mod vlan;
mod without_offloads;
mod xdp;
