//! From objects to records, and publishers that share one etcd.

mod address_pools;
mod bgp;
mod budgets;
mod control_plane;
mod golden;
mod identities;
mod imports;
mod load_balancer_ips;
mod maps;
mod policies;
mod publication;
mod reported_endpoints;
mod reuse;
mod service_records;
mod services;
mod shared_pools;
mod support;
mod takeover;
