//! The BPF programs, with one module for each kernel hook and for the tail calls that continue its
//! work.

pub mod aliases;
pub mod bfd;
pub mod binds;
pub mod dsr;
pub mod encryption;
pub mod external_services;
pub mod faults;
mod gateway_addresses;
pub mod host;
pub mod overlay;
pub mod pacing;
pub mod pod;
pub mod pod_services;
pub mod proxy;
pub mod raw_ip;
pub mod sockets;
pub mod tcp;
#[cfg(feature = "trial")]
mod trial;
pub mod uplink;
pub mod xdp;
