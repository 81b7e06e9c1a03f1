//! Counts the remaining TCP connections of drained backends on this node, and closes them gradually
//! if the drain has a schedule for that.
//!
//! The count uses the server-side sockets, so it covers clients in every cluster and needs no help
//! from them. The client of a closed connection receives a TCP reset.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use landbridge_agent_mesh::{DrainedBackend, DrainedBackends};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{DrainedConnections, NamespacedName, ObjectName, Ramp};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use super::diagnosis::Diagnosis;
use crate::datapath::view::{EndpointStatus, NodeView, QueryError};
use crate::host::network_namespace;

const INTERVAL: Duration = Duration::from_millis(500);
/// The pause between socket scans, as a multiple of the last scan's duration. Scans are expensive,
/// because the kernel walks its connection table once per pod.
const PAUSE_RATIO: u32 = 10;

pub(crate) struct DrainedSockets {
    view: NodeView,
    connections: watch::Sender<Option<DrainedConnections>>,
    /// The end times, in Unix milliseconds, of the drains that have finished closing connections.
    /// Connections opened after that are left alone, because a client only picks a drained backend
    /// if it has no alternative.
    finished_schedules: BTreeSet<i64>,
}

impl DrainedSockets {
    pub(crate) fn new(view: NodeView) -> (Self, watch::Receiver<Option<DrainedConnections>>) {
        let (connections, counted) = watch::channel(None);
        (
            Self {
                view,
                connections,
                finished_schedules: BTreeSet::new(),
            },
            counted,
        )
    }

    /// Counts and closes the connections of drained backends until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        loop {
            let begin = Instant::now();
            // An error means that the reconciler task, which lists the drained backends, has ended.
            // Wait forever, so that the agent reports that task's error.
            let Ok(counted) = self.count().await else {
                pending().await
            };
            self.connections.send_replace(counted);
            sleep((begin.elapsed() * PAUSE_RATIO).clamp(INTERVAL, 10 * INTERVAL)).await;
        }
    }

    /// Closes the connections to drained backends whose scheduled closing time has passed, and
    /// counts the remaining connections by service. Returns `None` if the cluster has no drains, or
    /// if the sockets cannot be listed.
    async fn count(&mut self) -> Result<Option<DrainedConnections>, QueryError> {
        let Some(DrainedBackends {
            generation,
            backends,
        }) = self.view.drained_backends().await?
        else {
            return Ok(None);
        };

        let endpoints = self.view.endpoints().await?;
        let paths = namespace_paths(&endpoints);
        let backends = without_foreign_services(backends, &pod_owners(&endpoints));

        let now = unix_millis(SystemTime::now());
        // Find the drains whose period for closing connections has ended. They are recorded as
        // finished only after the socket scan below has closed their last connections.
        let finished_schedules = backends
            .iter()
            .filter_map(|backend| Some(backend.close?.end))
            .filter(|end| *end <= now)
            .collect();

        let mut namespaces: BTreeMap<Option<PathBuf>, Vec<DrainedBackend>> = BTreeMap::new();
        for mut backend in backends {
            // Stop closing a backend's connections once its drain schedule has run to the end.
            backend
                .close
                .take_if(|schedule| self.finished_schedules.contains(&schedule.end));
            // Group backends by network namespace. Host-network backends get the key `None`.
            namespaces
                .entry(paths.get(&backend.address.ip()).cloned())
                .or_default()
                .push(backend);
        }

        // Scan the sockets on a temporary thread, because the thread cannot return to the host's
        // network namespace after entering a pod's. The host's namespace sorts first, so it is
        // scanned before the thread leaves it.
        let scan_sockets = move || {
            thread::spawn(move || close_and_count(&namespaces, now))
                .join()
                .ok()
                .flatten()
        };
        let by_service = spawn_blocking(scan_sockets).await.ok().flatten();
        if by_service.is_some() {
            self.finished_schedules = finished_schedules;
        }
        Ok(by_service.map(|by_service| DrainedConnections {
            generation,
            by_service,
        }))
    }
}

/// Returns the path of each active pod's network namespace, keyed by pod IP.
fn namespace_paths(endpoints: &[EndpointStatus]) -> BTreeMap<IpAddr, PathBuf> {
    let mut paths = BTreeMap::new();
    for endpoint in endpoints {
        if let Some(activation) = &endpoint.record.activation {
            for address in &endpoint.addresses {
                paths.insert(*address, PathBuf::from(&activation.network_namespace));
            }
        }
    }
    paths
}

/// Returns the Kubernetes namespace of each pod, keyed by pod IP.
fn pod_owners(endpoints: &[EndpointStatus]) -> BTreeMap<IpAddr, &ObjectName> {
    let mut owners = BTreeMap::new();
    for endpoint in endpoints {
        for address in &endpoint.addresses {
            owners.insert(*address, &endpoint.record.namespace);
        }
    }
    owners
}

/// Removes the backends of other namespaces' services, wherever a service in the pod's own namespace
/// has the same backend address and port.
///
/// A server's socket does not show which service its client has called. Any tenant can list another
/// tenant's pod as a backend, and would otherwise appear as the owner of that pod's connections.
fn without_foreign_services(
    mut backends: Vec<DrainedBackend>,
    pod_owners: &BTreeMap<IpAddr, &ObjectName>,
) -> Vec<DrainedBackend> {
    let is_own_pod = |backend: &DrainedBackend| {
        pod_owners.get(&backend.address.ip()) == Some(&&backend.service.namespace)
    };
    let listed_by_owner: BTreeSet<SocketAddr> = backends
        .iter()
        .filter(|backend| is_own_pod(backend))
        .map(|backend| backend.address)
        .collect();

    backends.retain(|backend| is_own_pod(backend) || !listed_by_owner.contains(&backend.address));
    backends
}

/// Enters each network namespace, and closes the connections of its drained backends that are due
/// at `now` (Unix milliseconds). Returns the number of remaining connections by service, or `None`
/// if the sockets cannot be listed.
fn close_and_count(
    namespaces: &BTreeMap<Option<PathBuf>, Vec<DrainedBackend>>,
    now: i64,
) -> Option<BTreeMap<NamespacedName, u64>> {
    let mut open_by_service = BTreeMap::new();
    let mut closed_count = 0_u64;
    for (path, backends) in namespaces {
        // Skip a network namespace that cannot be entered, because its pod was just deleted.
        if path
            .as_ref()
            .is_some_and(|path| network_namespace::enter(path).is_err())
        {
            continue;
        }

        let listed =
            Diagnosis::open().and_then(|diagnosis| Ok((diagnosis.sending_sockets()?, diagnosis)));
        let (sockets, diagnosis) = listed
            .inspect_err(|error| {
                warn!(
                    error = chain(error),
                    "cannot count the connections of drained backends"
                );
            })
            .ok()?;

        for socket in sockets {
            let local_address = SocketAddr::new(
                socket.id.source_address.to_canonical(),
                socket.id.source_port,
            );
            let listings = || {
                backends
                    .iter()
                    .filter(|backend| backend.address == local_address)
            };

            let should_close = listings()
                .filter_map(|backend| backend.close)
                .any(|schedule| is_due(socket.cookie(), &schedule, now));
            if should_close && diagnosis.destroy(&socket).is_ok() {
                closed_count += 1;
                continue;
            }

            let services: BTreeSet<_> = listings().map(|backend| &backend.service).collect();
            for service in services {
                *open_by_service.entry(service.clone()).or_default() += 1;
            }
        }
    }

    if closed_count > 0 {
        info!(
            connections = closed_count,
            "closed connections of drained backends"
        );
    }
    Some(open_by_service)
}

/// Returns whether a drain should have closed the socket with this cookie by `now`. The cookie is
/// hashed, so that sockets are closed evenly over the duration of the drain.
fn is_due(cookie: u64, ramp: &Ramp, now: i64) -> bool {
    /// The multiplier for Fibonacci hashing: 2^64 divided by the golden ratio.
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let place = ((cookie.wrapping_mul(SPREAD) >> 32) * u64::from(Ramp::ALL)) >> 32;
    place >= ramp.at(now).into()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::datapath::endpoints::record::{Activation, Attachment, EndpointRecord};

    #[test]
    fn a_connection_counts_for_each_service_of_its_pods_namespace() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let _server = listener.accept().unwrap();

        let shop = ObjectName::new("shop").unwrap();
        let owners = BTreeMap::from([(address.ip(), &shop)]);
        let listed_by = |service: &&str| {
            let (namespace, name) = service.split_once('/').unwrap();
            DrainedBackend {
                service: NamespacedName {
                    namespace: namespace.parse().unwrap(),
                    name: name.parse().unwrap(),
                },
                address,
                close: None,
            }
        };

        // Each row has the services that list the server, and the expected counts.
        let rows: [(&[&str], &[&str]); 4] = [
            (&["aaa/spy", "shop/web"], &["shop/web 1"]),
            (&["shop/api", "shop/web"], &["shop/api 1", "shop/web 1"]),
            (&["shop/web", "shop/web"], &["shop/web 1"]),
            (&["aaa/spy", "ops/web"], &["aaa/spy 1", "ops/web 1"]),
        ];
        for (services, expected) in rows {
            let backends = services.iter().map(listed_by).collect();
            let backends = without_foreign_services(backends, &owners);
            let open = close_and_count(&BTreeMap::from([(None, backends)]), 0).unwrap();

            let counts: Vec<_> = open
                .iter()
                .map(|(service, count)| format!("{service} {count}"))
                .collect();
            assert_eq!(counts, expected, "{services:?}");
        }
    }

    #[test]
    fn both_addresses_of_a_dual_stack_pod_lead_to_its_namespace() {
        let addresses: [IpAddr; 2] = ["10.1.1.3", "fd10:1::3"].map(|ip| ip.parse().unwrap());
        let record = EndpointRecord {
            id: 1,
            attachment: Attachment {
                container_id: "web".to_owned(),
                interface: "eth0".to_owned(),
            },
            namespace: ObjectName::new("shop").unwrap(),
            pod: ObjectName::new("web").unwrap(),
            address: addresses[0],
            host_interface: "lb1".to_owned(),
            chained: Vec::new(),
            paced_rate: 0,
            activation: Some(Activation {
                pod_mac: [2; 6],
                host_mac: [4; 6],
                network_namespace: "/run/netns/web".to_owned(),
                is_rate_limited: false,
                network: String::new(),
            }),
        };
        let endpoint = EndpointStatus {
            record,
            addresses: addresses.to_vec(),
            identity: None,
        };

        let expected = addresses.map(|address| (address, PathBuf::from("/run/netns/web")));
        assert_eq!(namespace_paths(&[endpoint]), BTreeMap::from(expected));
    }
}
