//! Decisions of the datapath: the same code runs in the kernel and in tests on the host.
//!
//! ```text
//!  frame ─► flow_cache::read_flow_key        fast path: was a packet like this forwarded just now?
//!  frame ─► packet::parse ─► Flow ─┬─► sender::check       from a tunnel: is the source genuine?
//!                                  ├─► identity            security identity of the peer
//!                                  ├─► service_nat         to a service: which backend? ─► selection, rendezvous, maglev
//!                                  ├─► dsr                 for a backend that replies directly: how does its node know?
//!                                  ├─► xdp                 before the kernel has seen it: new headers
//!                                  ├─► pacing              from a pod with a rate: when may it leave?
//!                                  ├─► handshake           refused or unanswered: which backend next?
//!                                  ├─► admission::admit    may it pass? ─► conntrack, policy, fragment
//!                                  ├─► host                to or from the node: may a policy drop it?
//!                                  ├─► masquerade          to the outside and back: which port of the node?
//!                                  ├─► owners              a new translation: which old one makes room?
//!                                  ├─► fault               between nodes: does a drill lose it?
//!                                  ├─► bfd                 from a router: does the agent need a stand-in?
//!                                  ├─► icmp_error          too big, or TTL exceeded
//!                                  └─► ndp                 neighbour discovery of a pod
//! ```
//!
//! All functions are generic over the maps: kernel maps in `bpf/programs`, ordinary collections in tests
//! (`tables`). No panics, no recursion and no unbounded loops, because the verifier refuses them.
#![no_std]
#![expect(
    clippy::inline_always,
    reason = "each call has a cost in the verifier, so calls are chosen here and not by the compiler"
)]

#[cfg(any(test, feature = "tables"))]
extern crate std;

pub mod admission;
pub mod balancing;
pub mod bfd;
pub mod budget;
pub mod connection_table;
pub mod conntrack;
pub mod dsr;
pub mod encryption;
pub mod fault;
pub mod flow_cache;
pub mod fragment;
pub mod handshake;
pub mod hash;
pub mod host;
pub mod icmp_error;
pub mod identity;
pub mod ipcache;
pub mod maglev;
pub mod masquerade;
pub mod memory_order;
pub mod ndp;
pub mod owners;
pub mod pacing;
pub mod packet;
pub mod policy;
pub mod progress;
pub mod rendezvous;
pub mod selection;
pub mod sender;
pub mod service_nat;
pub mod socket_slot;
pub mod stack;
#[cfg(any(test, feature = "tables"))]
pub mod tables;
pub mod xdp;

pub use admission::admit;
pub use conntrack::{Connections, ConntrackStatus};
pub use fragment::Fragments;
pub use identity::{Ipcache, ipcache_entry};
pub use masquerade::MasqueradeMappings;
pub use packet::{Flow, Fragment, Packet, Scope, Translated, parse};
pub use policy::{Decision, PolicyQuery, Rules, decide, range_verdict, range_verdicts, verdicts};
pub use service_nat::{Candidates, ServiceFlows};
