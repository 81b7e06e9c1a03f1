//! Converts the admitted records of a peer to the form in which this cluster sees them.

use bytes::Bytes;
use landbridge_kvstore_schema::{ClusterService, IpIdentityPair, Node, Origin, RecordName};

use super::AdmissionRules;

impl AdmissionRules {
    /// Returns the name of the copy of an admitted record. Different admitted records always have
    /// different copies.
    pub(crate) fn copy_name(&self, name: &RecordName) -> RecordName {
        match name {
            RecordName::Identity(number) => RecordName::Identity(number.in_cluster(self.local_id)),
            _ => name.clone(),
        }
    }

    /// Whether records have to be re-encoded, instead of being copied byte for byte.
    pub(super) fn is_translated(&self) -> bool {
        !self.translation.is_empty()
    }

    pub(super) fn encode_node(&self, node: &Node) -> Bytes {
        node.encode(&self.local_origin()).into()
    }

    pub(super) fn encode_ip(&self, mut pair: IpIdentityPair) -> Bytes {
        pair.identity = pair.identity.in_cluster(self.local_id);
        pair.encode().into()
    }

    pub(super) fn encode_service(&self, service: &ClusterService) -> Bytes {
        service.encode(&self.local_origin()).into()
    }

    fn local_origin(&self) -> Origin {
        Origin {
            keyspace: self.origin.keyspace.clone(),
            cluster_id: self.local_id,
        }
    }
}
