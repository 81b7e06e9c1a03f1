//! The messages that connect the proxy to the agent's outlier detection.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use landbridge_agent_mesh::BackendResults;
use landbridge_bpf_maps::{BackendKey, ConnectResult, ConnectStats};
use serde::{Deserialize, Serialize};

/// Stands for all external clients, like [`BackendKey::OUTSIDE`].
pub(super) const ALL_EXTERNAL_CLIENTS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// Pairs of client and backend between two requests of the agent. Further clients are counted
/// together.
const MAX_ENTRIES: usize = 4096;

/// What a client has seen of a backend since the agent last asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResultCounts {
    /// A pod, or the client of a Gateway.
    client: IpAddr,
    service: u32,
    /// `None` for counts that belong to no backend.
    backend: Option<SocketAddr>,
    /// Indexed by [`ConnectResult`], like [`ConnectStats`].
    counts: [i64; 7],
    server_errors: u64,
}

/// How many requests of a client an ejected backend may get until the agent's next message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allowance {
    pub(super) client: IpAddr,
    pub(super) service: u32,
    pub(super) backend: SocketAddr,
    pub(super) requests: u32,
}

/// The results that the agent has not fetched yet.
#[derive(Default)]
pub(super) struct Results(HashMap<ResultKey, BackendResults>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ResultKey {
    client: IpAddr,
    backend: Option<SocketAddr>,
}

impl ResultCounts {
    /// Returns the counts in the form in which the datapath reports its own.
    pub fn parts(&self) -> (BackendKey, BackendResults) {
        let client = self.client.into();
        let key = match self.backend {
            Some(backend) => {
                let port = backend.port().to_be_bytes();
                BackendKey::new(client, self.service, backend.ip().into(), port)
            }
            None => BackendKey::without_backend(client, self.service),
        };

        let results = BackendResults {
            connects: ConnectStats(self.counts),
            server_errors: self.server_errors,
        };
        (key, results)
    }
}

impl Allowance {
    pub fn new(key: &BackendKey, requests: u32) -> Self {
        Self {
            client: key.client.into(),
            service: key.service,
            backend: SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port)),
            requests,
        }
    }
}

impl Results {
    pub(super) fn count(
        &mut self,
        client: IpAddr,
        backend: Option<SocketAddr>,
        result: ConnectResult,
    ) {
        self.entry(client, backend).connects.0[result as usize] += 1;
    }

    pub(super) fn count_server_error(&mut self, client: IpAddr, backend: SocketAddr) {
        self.entry(client, Some(backend)).server_errors += 1;
    }

    /// Forgets the counts of backends that are gone. Without an agent, nothing else removes them.
    pub(super) fn retain_backends(&mut self, exists: impl Fn(&SocketAddr) -> bool) {
        self.0
            .retain(|key, _| key.backend.as_ref().is_none_or(&exists));
    }

    pub(super) fn take(&mut self, service: u32) -> Vec<ResultCounts> {
        let entries = std::mem::take(&mut self.0).into_iter();
        let counts = entries.map(|(key, results)| ResultCounts {
            client: key.client,
            service,
            backend: key.backend,
            counts: results.connects.0,
            server_errors: results.server_errors,
        });
        counts.collect()
    }

    fn entry(&mut self, client: IpAddr, backend: Option<SocketAddr>) -> &mut BackendResults {
        let mut key = ResultKey { client, backend };
        if self.0.len() >= MAX_ENTRIES && !self.0.contains_key(&key) {
            key.client = ALL_EXTERNAL_CLIENTS;
        }
        self.0.entry(key).or_default()
    }
}
