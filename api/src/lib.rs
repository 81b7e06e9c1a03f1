//! The gRPC APIs of agents and apiservers. Their documentation is in `proto/`.
//!
//! | API | served by | for |
//! |---|---|---|
//! | [`node`] | agent, on its Unix socket | the CNI plugin, `landbridge-agent monitor` |
//! | [`hubble`], [`traffic`] | agent; the apiserver merges all nodes | `hubble`, `clusterctl observe`, `top` and `ui` |
//! | [`trace`], [`maps`], [`load`], [`faults`], [`bgp`] | agent; the apiserver passes calls on | `clusterctl why`, `bpf`, `drill` and `bgp` |
//! | [`admin`], [`invites`], [`manifests`], [`policies`] | apiserver | `clusterctl` |
//! | [`certificates`] | apiserver | agents |
//! | [`reports`] | agent | the apiserver |

pub mod fault_rules;
pub mod policy_crds;
mod status_problems;
mod transit;

pub use generated::landbridge::{
    admin::v1 as admin, bgp::v1 as bgp, faults::v1 as faults, invites::v1 as invites,
    load::v1 as load, manifests::v1 as manifests, maps::v1 as maps, node::v1 as node,
    policies::v1 as policies, reports::v1 as reports, trace::v1 as trace, traffic::v1 as traffic,
};
pub use prost_types::{FieldMask, Timestamp};

#[expect(
    unreachable_pub,
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/all.rs"));
}

/// The API of Cilium's Hubble. Its packages have fixed names, because clients use them.
pub mod hubble {
    pub use crate::generated::{flow, observer, peer, relay};

    /// The protobuf descriptors of the Hubble messages (a `FileDescriptorSet`), which are needed to
    /// convert the messages to JSON.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/hubble.descriptors"));
}

/// How `clusterctl` logs in to the admin API on Kubernetes, through a port-forward.
///
/// After the TLS handshake, `clusterctl` sends a token and a line break. The apiserver answers with
/// one line: [`login::ACCEPTED`], or the reason for the rejection. The connection then switches to
/// HTTP/2.
pub mod login {
    /// The port on which the apiserver accepts `clusterctl` logins, at 127.0.0.1 in its pod.
    pub const PORT: u16 = 2392;
    /// Users who may create tokens of this service account are administrators of Landbridge.
    pub const ADMIN_ACCOUNT: &str = "landbridge-admin";
    /// A token of this service account grants read-only access.
    pub const READER_ACCOUNT: &str = "landbridge-reader";
    pub const ACCEPTED: &str = "ok";
    /// The maximum length in bytes of a line in the login exchange. A token is about 1 KiB long.
    pub const MAX_LINE_BYTES: u64 = 16 << 10;
}

/// The API and constants with which agents on Kubernetes obtain their TLS certificates.
pub mod certificates {
    /// The audience that a service account token must have for the apiserver to accept it.
    pub const AUDIENCE: &str = "landbridge.io";
    /// The ConfigMap with the certificates of the cluster's CA, under the key `ca.crt`.
    pub const CA_CONFIG_MAP: &str = "landbridge-ca-certificate";
    /// The key in [`CA_CONFIG_MAP`] that holds the name of the cluster.
    pub const CLUSTER_NAME_KEY: &str = "cluster";
    /// The key in [`CA_CONFIG_MAP`] that holds the ID of the cluster, as a decimal number.
    pub const CLUSTER_ID_KEY: &str = "cluster-id";

    /// Returns the server names that Hubble Relay expects in an agent's certificate: the node's own
    /// name, and the shared name of the peer service, which lists the nodes.
    ///
    /// Source: Cilium `pkg/hubble/peer/types`, `pkg/hubble/relay/defaults`.
    pub fn hubble_names(node: &str, cluster: &str) -> [String; 2] {
        ["hubble-peer", node].map(|name| hubble_server_name(name, cluster))
    }

    /// Returns the TLS server name that a client expects from the Hubble server of a node.
    pub fn hubble_server_name(node: &str, cluster: &str) -> String {
        let label = |name: &str| name.replace('.', "-");
        format!("{}.{}.hubble-grpc.cilium.io", label(node), label(cluster))
    }

    pub use crate::generated::landbridge::certificates::v1;
}
