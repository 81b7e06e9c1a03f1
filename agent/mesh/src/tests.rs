//! Tests of the whole crate through its public interface: records in, map contents out.

mod address_names;
mod announced_addresses;
mod changes;
mod encryption;
mod failover;
mod faults;
mod fixture;
mod frontends;
mod growth;
mod health;
mod host_policies;
mod map_limits;
mod map_writes;
mod named_ports;
mod nodes_and_pods;
mod other_cni;
mod outliers;
mod policy;
mod policy_explanation;
mod prefilter;
mod preview;
mod record_order;
mod services;
mod trace;
mod traffic;
mod trust;
