//! The APIs of the apiserver: `landbridge.certificates.v1` for agents, and all others for `clusterctl`.

pub mod checks;
pub mod fault_rules;

/// How `clusterctl` logs in to the admin API on Kubernetes, through a port-forward.
///
/// After the TLS handshake, it sends a token and a line break. The apiserver answers with a line: [`login::ACCEPTED`], or the reason
/// for its refusal. HTTP/2 follows.
pub mod login {
    /// The port on 127.0.0.1 in the apiserver's pod.
    pub const PORT: u16 = 2392;
    /// The service account of the token. Users who may create its tokens are administrators of Landbridge.
    pub const SERVICE_ACCOUNT: &str = "landbridge-admin";
    pub const ACCEPTED: &str = "ok";
    /// Longest line. A token has about 1 KiB.
    pub const MAX_LINE_BYTES: u64 = 16 << 10;
}

/// Generated from `proto/landbridge/admin/v1/admin.proto`, which has the documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
pub mod v1 {
    tonic::include_proto!("landbridge.admin.v1");
}

/// Generated from `proto/landbridge/faults/v1/faults.proto`, which has the documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
pub mod faults {
    tonic::include_proto!("landbridge.faults.v1");
}

/// Generated from `proto/landbridge/invites/v1/invites.proto`, which has the documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
pub mod invites {
    tonic::include_proto!("landbridge.invites.v1");
}

/// Generated from `proto/landbridge/manifests/v1/manifests.proto`, which has the documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
pub mod manifests {
    tonic::include_proto!("landbridge.manifests.v1");
}

/// Generated from `proto/landbridge/policies/v1/policies.proto`, which has the documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated code"
)]
pub mod policies {
    tonic::include_proto!("landbridge.policies.v1");
}

/// Generated from `proto/landbridge/certificates/v1/certificates.proto`, which has the documentation.
pub mod certificates {
    /// The audience that a service account token needs.
    pub const AUDIENCE: &str = "landbridge.io";
    /// The ConfigMap with the certificates of the cluster's CA, under the key `ca.crt`.
    pub const CA_CONFIG_MAP: &str = "landbridge-ca-certificate";

    /// Returns the names in the certificate of an agent, by which Hubble Relay calls it: that of the node, and that of
    /// every node that lists the others.
    ///
    /// Source: Cilium `pkg/hubble/peer/types`, `pkg/hubble/relay/defaults`.
    pub fn hubble_names(node: &str, cluster: &str) -> [String; 2] {
        let label = |name: &str| name.replace('.', "-");
        ["hubble-peer", node].map(|name| format!("{}.{}.hubble-grpc.cilium.io", label(name), label(cluster)))
    }

    #[expect(
        unused_qualifications,
        clippy::allow_attributes_without_reason,
        clippy::pedantic,
        reason = "generated code"
    )]
    pub mod v1 {
        tonic::include_proto!("landbridge.certificates.v1");
    }
}
