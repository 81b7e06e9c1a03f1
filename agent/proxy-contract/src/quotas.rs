//! The quotas of the proxy that tenants have exhausted, for `clusterctl status`.

use std::fmt;
use std::net::IpAddr;

use landbridge_kvstore_schema::ObjectName;
use serde::{Deserialize, Serialize};

/// A quota that has recently made the proxy refuse a connection or a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExhaustedQuota {
    pub namespace: ObjectName,
    /// The IP of the pod or Gateway that owns the quota, or `None` for the quota of the namespace.
    pub pod: Option<IpAddr>,
    pub is_ingress: bool,
    pub resource: RefusedResource,
}

/// What the proxy refuses when a quota is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RefusedResource {
    Connections,
    Requests,
    Memory,
}

impl fmt::Display for ExhaustedQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.is_ingress {
            "incoming"
        } else {
            "outgoing"
        };
        let resource = match self.resource {
            RefusedResource::Connections => "connections",
            RefusedResource::Requests => "requests",
            RefusedResource::Memory => "traffic",
        };
        let quota = match self.resource {
            RefusedResource::Connections | RefusedResource::Requests => "quota",
            RefusedResource::Memory => "memory quota",
        };

        write!(f, "the proxy refuses {direction} {resource} of ")?;
        if let Some(pod) = self.pod {
            write!(f, "{pod} in ")?;
        }
        write!(
            f,
            "namespace {}, which has exhausted its {quota}; close unused connections or spread \
             the load over more nodes",
            self.namespace
        )
    }
}
