//! Failover of a global service between clusters.

use serde::{Deserialize, Serialize};

use crate::landbridge::{is_default, key};
use crate::{Area, ClusterName, LandbridgeKey};

/// Configures when a global service fails over to other clusters, and in which order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Failover {
    /// The clusters that should serve a service, in order of preference (`landbridge.io/order`). If
    /// the list is empty, the service's affinity decides.
    ///
    /// Unlisted clusters share the lowest priority. [`Failover::LOCAL`] means the client's cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub order: Vec<ClusterName>,
    /// A cluster gets fewer connections if less than this percentage of its backends is healthy
    /// (`landbridge.io/min-healthy`). With 0, one healthy backend is enough.
    #[serde(skip_serializing_if = "is_default")]
    pub min_healthy_percent: u8,
    /// How long a backend that becomes healthy gets fewer connections than others, at most
    /// [`Failover::MAX_SLOW_START_SECONDS`] (`landbridge.io/slow-start`).
    #[serde(skip_serializing_if = "is_default")]
    pub slow_start_seconds: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub passive_health: PassiveHealth,
}

/// Configures connection retries and the ejection of backends that refuse TCP connections or do not
/// answer. These settings apply to all services, global or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PassiveHealth {
    /// The maximum number of backends to attempt per connection, from 1 to
    /// [`PassiveHealth::MAX_TRIES`] (`landbridge.io/connect-tries`).
    pub connect_tries: u8,
    /// The number of failures after which a backend is ejected for the client that saw them, or 0
    /// to disable ejection (`landbridge.io/eject-after`).
    pub eject_after: u32,
    /// How long a failing backend is ejected the first time, in seconds. The second ejection lasts
    /// twice as long, and so on (`landbridge.io/ejection-time`).
    pub ejection_seconds: u32,
    /// The maximum percentage of a service's backends that can be ejected for one client
    /// (`landbridge.io/max-ejected`).
    pub max_ejected_percent: u8,
    /// Limit of open connections from one node to one backend; 0 for none (`landbridge.io/max-connections`).
    pub max_connections: u32,
    /// The percentage of failed connection attempts above which the status reports a problem
    /// (`landbridge.io/max-errors`).
    pub max_errors_percent: u8,
}

impl PassiveHealth {
    pub const MAX_TRIES: u8 = 3;
}

/// Ejects a backend after five failures, like Envoy (`consecutive_5xx`). Envoy ejects at most 10 %
/// of the backends, which is less than one cluster out of ten, so the limit here is higher.
impl Default for PassiveHealth {
    fn default() -> Self {
        Self {
            connect_tries: Self::MAX_TRIES,
            eject_after: 5,
            ejection_seconds: 10,
            max_ejected_percent: 50,
            max_connections: 0,
            max_errors_percent: 5,
        }
    }
}

impl Failover {
    /// Stands for the cluster of the client in [`Failover::order`].
    pub const LOCAL: &str = "local";
    pub const MAX_SLOW_START_SECONDS: u32 = 3600;
}

/// Returns the store key that marks the injected fault `id` as stopped by an operator. The key has
/// a lease, so it expires by itself.
pub fn stopped_fault_key(id: &str) -> LandbridgeKey {
    key(Area::Lock, &["stopped-faults", id])
}
