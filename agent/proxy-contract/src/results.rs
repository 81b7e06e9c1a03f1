//! The messages that connect the proxy to the agent's outlier detection.

use std::net::{IpAddr, SocketAddr};

use landbridge_agent_mesh::BackendResults;
use landbridge_bpf_maps::{BackendKey, ConnectStats};
use serde::{Deserialize, Serialize};

/// The outcomes of one client's requests to one backend since the agent last polled the proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResultCounts {
    /// The IP address of the calling pod, or of the client of a Gateway.
    pub client: IpAddr,
    /// The address of the Gateway that forwarded the requests. The backend's policies see this
    /// address as the client.
    #[serde(default)]
    pub gateway: Option<IpAddr>,
    pub service: u32,
    /// The backend address, or `None` for outcomes that cannot be attributed to a backend.
    pub backend: Option<SocketAddr>,
    #[serde(default)]
    pub is_udp: bool,
    /// The number of attempts to reach the backend, by outcome.
    #[serde(with = "stats_as_array")]
    pub counts: ConnectStats,
    pub server_errors: u64,
}

/// A limit on the requests that a client may send to a backend that outlier detection has ejected.
/// It applies until the agent sends the proxy new limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allowance {
    pub client: IpAddr,
    pub service: u32,
    pub backend: SocketAddr,
    #[serde(default)]
    pub is_udp: bool,
    pub requests: u32,
}

impl ResultCounts {
    /// Converts these request outcomes to the key and value types that outlier detection also uses
    /// for the datapath's connection statistics.
    pub fn parts(&self) -> (BackendKey, BackendResults) {
        let client = self.client.into();
        let key = match self.backend {
            Some(backend) => {
                let port = backend.port().to_be_bytes();
                BackendKey::new(client, self.service, backend.ip().into(), port)
                    .with_udp(self.is_udp)
            }
            None => BackendKey::without_backend(client, self.service),
        };

        let results = BackendResults {
            connects: self.counts,
            server_errors: self.server_errors,
        };
        (key, results)
    }
}

impl Allowance {
    /// Creates a limit on how many requests a client may send to an ejected backend of a service.
    pub fn new(key: &BackendKey, requests: u32) -> Self {
        Self {
            client: key.client.into(),
            service: key.service,
            backend: SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port)),
            is_udp: key.is_udp != 0,
            requests,
        }
    }
}

/// Serializes [`ConnectStats`] as an array of counts, in the same order as in the BPF maps.
mod stats_as_array {
    use landbridge_bpf_maps::ConnectStats;
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(
        stats: &ConnectStats,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        stats.0.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<ConnectStats, D::Error> {
        Deserialize::deserialize(deserializer).map(ConnectStats)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The agent and the proxy may run different versions during an upgrade.
    #[test]
    fn counts_keep_their_wire_format() {
        let message = json!({
            "client": "10.0.0.1",
            "gateway": null,
            "service": 9,
            "backend": "10.0.0.2:80",
            "isUdp": false,
            "counts": [1, 2, 3, 4, 5, 6, 7],
            "serverErrors": 8,
        });

        let results: ResultCounts = serde_json::from_str(&message.to_string()).unwrap();

        assert_eq!(serde_json::to_value(&results).unwrap(), message);
        assert_eq!(results.counts, ConnectStats([1, 2, 3, 4, 5, 6, 7]));
    }
}
