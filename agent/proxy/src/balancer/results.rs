//! Counts the proxy's connection results and server errors per backend. The agent polls these
//! counts for outlier detection.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use landbridge_agent_mesh::BackendResults;
use landbridge_bpf_maps::ConnectResult;
use landbridge_proxy_contract::results::ResultCounts;

/// The placeholder client IP that represents all external clients, like `BackendKey::OUTSIDE`.
pub(super) const ALL_EXTERNAL_CLIENTS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// The maximum number of (client, backend) pairs with separate connection statistics. Beyond this
/// limit, new clients share one entry per backend. The agent empties the table when it polls.
const MAX_ENTRIES: usize = 4096;

/// The connection results and server errors per client and backend that the agent has not fetched
/// yet.
#[derive(Default)]
pub(super) struct Results(HashMap<ResultKey, BackendResults>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ResultKey {
    client: IpAddr,
    backend: Option<SocketAddr>,
}

impl Results {
    pub(super) fn count(
        &mut self,
        client: IpAddr,
        backend: Option<SocketAddr>,
        result: ConnectResult,
    ) {
        self.entry(client, backend).connects.record(result, 1);
    }

    pub(super) fn count_server_error(&mut self, client: IpAddr, backend: SocketAddr) {
        self.entry(client, Some(backend)).server_errors += 1;
    }

    /// Drops the attempt statistics of backends that no longer exist. They would otherwise
    /// accumulate while no agent polls the proxy.
    pub(super) fn retain_backends(&mut self, exists: impl Fn(&SocketAddr) -> bool) {
        self.0
            .retain(|key, _| key.backend.as_ref().is_none_or(&exists));
    }

    pub(super) fn take(&mut self, service: u32, is_udp: bool) -> Vec<ResultCounts> {
        let entries = std::mem::take(&mut self.0).into_iter();
        let counts = entries.map(|(key, results)| ResultCounts {
            client: key.client,
            gateway: None,
            service,
            backend: key.backend,
            is_udp,
            counts: results.connects,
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
