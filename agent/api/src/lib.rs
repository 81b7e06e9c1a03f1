//! The APIs of the agent: the node API for the CNI plugin and `landbridge-agent monitor`, that of Hubble, and those for
//! `clusterctl`: `trace` follows connections, `traffic` counts them, `load` opens them, and `maps` lists BPF maps.
//!
//! [`merged_flows`] reads the flows of several servers, and [`merged_traffic`] their traffic.

mod merged_flows;
mod merged_traffic;
mod traffic_totals;

pub use prost_types::{FieldMask, Timestamp};

pub use merged_flows::{FlowServer, FlowServers, MAX_NEWEST, ResponseCheck, merged_flows, reason};
pub use merged_traffic::merged_traffic;
pub use traffic_totals::{TrafficTotals, latency_bound};

/// Key of metadata. A client that reads several clusters sends it to each relay, which then leaves out connected clusters.
pub const OWN_NODES_ONLY: &str = "landbridge-own-nodes-only";

/// Version 1 of the node API, `landbridge.node.v1`.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is proto/landbridge/node/v1/node.proto"
)]
pub mod v1 {
    tonic::include_proto!("landbridge.node.v1");
}

/// Version 1 of the API that follows connections, `landbridge.trace.v1`.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is proto/landbridge/trace/v1/trace.proto"
)]
pub mod trace {
    tonic::include_proto!("landbridge.trace.v1");
}

/// Version 1 of the API that lists BPF maps, `landbridge.maps.v1`.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is proto/landbridge/maps/v1/maps.proto"
)]
pub mod maps {
    tonic::include_proto!("landbridge.maps.v1");
}

/// Version 1 of the API that calls services and measures the responses, `landbridge.load.v1`.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is proto/landbridge/load/v1/load.proto"
)]
pub mod load {
    tonic::include_proto!("landbridge.load.v1");
}

/// Version 1 of the API that counts connections between workloads, `landbridge.traffic.v1`.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is proto/landbridge/traffic/v1/traffic.proto"
)]
pub mod traffic {
    tonic::include_proto!("landbridge.traffic.v1");
}

/// The API of Cilium's Hubble. Its packages have fixed names, because clients use them.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; its documentation is in proto/hubble/"
)]
pub mod hubble {
    pub mod flow {
        tonic::include_proto!("flow");
    }
    pub mod observer {
        tonic::include_proto!("observer");
    }
    pub mod peer {
        tonic::include_proto!("peer");
    }
    pub mod relay {
        tonic::include_proto!("relay");
    }

    /// The definitions of these messages, for their form in JSON (a `FileDescriptorSet`).
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/hubble.descriptors"));
}
