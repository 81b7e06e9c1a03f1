//! Clusters on one Linux machine, for tests, benchmarks and the demo: a host is a network namespace, a cable
//! a veth pair.
//!
//! ```text
//!   pod a1p1 ─┐
//!   pod a1p2 ─┴ node a1 ── a1 ┐
//!                             br0  switch a ── wan ─┐
//!   pod a2p1 ─┬ node a2 ── a2 ┘                     │
//!   pod a2p2 ─┘                                  router wan
//!                                                   │
//!   …           node b1 ── b1   switch b ── wan ────┘
//! ```
//!
//! | type | use |
//! |---|---|
//! | [`LabSpec`], [`Lab`] | describe a lab, build and remove it |
//! | [`Host`], [`Process`] | run programs on a node or in a pod |
//! | [`Link`] | cut or degrade a cable |
//! | [`Deployment`] | run Landbridge on a cluster of the lab |
//! | [`Kubernetes`] | run a real Kubernetes on a cluster of the lab |
//! | [`Etcd`] | run a real etcd |
//! | [`SimulatedKubernetesApi`] | test faults of the Kubernetes API, and many objects |
//! | [`GuestKernel`] | run a command under another kernel |
//! | [`unused_port`] | start a program that needs a port |
//! | [`wait_until`], [`requirement::met`] | wait for a condition; skip a test |
//! | [`by_size`] | make a test small in the gate, and large in `--full` |
//! | [`replay_corpus`] | run a fuzz harness with the inputs in the repository |
//!
//! This crate uses no other crate of the project. It starts programs by their path.
//!
//! Invariants:
//! - Everything that a lab creates outside of a namespace has the lab's name. Its record is written first and
//!   deleted last, so that [`remove_stale`] can clean up after a crash.
//! - An owned lab is removed when its [`Lab`] is dropped, and when the process gets SIGINT, SIGTERM or
//!   SIGHUP.
//! - A link without settings has no relay, so that benchmarks measure the kernel alone.
//! - The calling thread never changes its namespace.

mod address;
mod capability;
mod capture;
mod cgroup;
mod corpus;
mod deployment;
mod error;
mod etcd;
mod file_lock;
mod firewall;
mod host;
mod keeper;
mod kubernetes;
mod kubernetes_api;
mod lab;
mod link;
mod mounts;
mod name;
mod namespace;
mod netlink;
mod packet_socket;
mod ping;
mod port;
mod preflight;
mod process;
mod record;
mod relay;
mod removal;
pub mod requirement;
mod sighting;
mod signal;
mod size;
mod spec;
mod topology;
mod traces;
mod virtual_machine;
mod wait;
mod wiring;

pub use address::{ClusterAddresses, NodeAddresses, Prefix};
pub use capability::MissingCapability;
pub use capture::{Capture, CaptureSummary};
pub use corpus::replay_corpus;
pub use deployment::{Deployment, DeploymentError, Flags, Programs, RunningPod};
pub use error::LabError;
pub use etcd::{Etcd, EtcdMember};
pub use firewall::{Firewall, Port};
pub use host::Host;
pub use kubernetes::{
    BUSYBOX_IMAGE, ContainerImage, Distribution, Kubernetes, KubernetesPrograms, PodNetwork,
    install_busybox, install_program, write_images,
};
pub use kubernetes_api::{ApiFault, ApiRequest, EncodedObject, SimulatedKubernetesApi};
pub use lab::{Lab, LabState, LabSummary, data_of_kept, list};
pub use link::Link;
pub use name::{InvalidLabName, LabName};
pub use ping::PingSummary;
pub use port::ReservedPort;
pub use port::unused_port;
pub use process::Process;
pub use relay::channel::{ChannelCounters, Impairment, Share};
pub use relay::control::RelayCounters;
pub use relay::{Direction, run_relay_process};
pub use removal::{remove, remove_if_stale, remove_stale};
pub use sighting::{Sighting, Tunnel, frames, sightings};
pub use signal::{is_ending, wait_for_end};
pub use size::{by_size, is_full_size};
pub use spec::{ClusterSpec, LabSpec, Lifetime, PodWiring};
pub use topology::Role;
pub use traces::traces;
pub use virtual_machine::GuestKernel;
pub use wait::{Condition, WAIT_TIMEOUT, try_wait_until, wait_until, wait_until_async};
