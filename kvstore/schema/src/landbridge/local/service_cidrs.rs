//! The CIDRs of this cluster's services.

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, key};
use crate::{Area, IpPrefix, LandbridgeKey};

/// The CIDRs from which the cluster assigns cluster IPs. Nodes drop packets to addresses in these
/// CIDRs that belong to no service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceCidrs {
    pub cidrs: Vec<IpPrefix>,
    /// The CIDRs from which load balancer IPs are allocated. A router may forward these entire
    /// CIDRs to the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_pool: Vec<IpPrefix>,
}

impl LandbridgeRecord for ServiceCidrs {}

impl ServiceCidrs {
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &["service-cidrs"])
    }
}
