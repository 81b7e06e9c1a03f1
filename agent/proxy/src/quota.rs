//! Limits what a client, a server and a namespace can use of the proxy's memory and file descriptors.
//!
//! A connection counts against several quotas. A server needs a quota because external clients can have many addresses, and a
//! namespace needs a quota because a tenant can have many pods.
//!
//! Together, the quotas can exceed the file descriptors of the process. So the number of an owner's connections is also limited in
//! proportion to the free descriptors, which always leaves some for a newcomer. Switches share their buffers in the same way
//! (Choudhury and Hahne, "Dynamic Queue Length Thresholds").

mod heap;
mod memory;
mod refusals;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, iter};

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::ObjectName;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::quotas::ExhaustedQuota;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

pub use self::heap::MeteringAllocator;
pub(crate) use self::heap::{MeteredExecutor, charged_to, guarded, spawn_metered};
pub(crate) use self::memory::{Priority, Reservation, TlsMemory, header_bytes};
use self::refusals::Refusals;
use crate::sockets::client_network;

/// A server's resource quota is this many times as large as a client's quota.
const CLIENTS_PER_SERVER: usize = 4;
/// The ratio of a namespace's proxy resource quota to a single server pod's quota. It is above 1,
/// so that one overloaded pod leaves room for the other pods of its namespace.
const SERVERS_PER_NAMESPACE: usize = 2;
/// The memory quotas of a server and of a namespace. They are smaller multiples of a client's quota
/// than for other resources, because they have to fit into the memory of a node.
const SERVER_MEMORY_BYTES: usize = 1536 << 20;
const NAMESPACE_MEMORY_BYTES: usize = 2 << 30;
/// The memory that every connection counts as: the two buffers of a tunnel, or the four initial
/// buffers of HTTP/1.
const CONNECTION_BYTES: usize = 32 << 10;
/// One part in this many of each memory quota is headroom for established traffic. The rest of a
/// client's quota must hold a large HTTP/1 response on each of its connections.
const HEADROOM_DIVISOR: usize = 16;
/// The maximum number of quotas that a connection counts against: client, server and namespace.
const MAX_OWNERS: usize = 3;
/// The shortest time between two warnings about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    Connections,
    /// The number of HTTP requests that the proxy is handling concurrently.
    Requests,
    /// The number of bytes of Kafka requests that the proxy holds in memory.
    RequestBytes,
    /// The number of bytes of Kafka responses that the proxy holds in memory. Sharing a quota with
    /// requests could deadlock, because a broker reads the next request only after it has sent its
    /// response.
    ResponseBytes,
    /// The number of bytes that connections, requests and their buffers occupy. It is taken with a
    /// [`Reservation`].
    Memory,
}

/// A client, server or namespace that has its own quota of proxy resources.
///
/// Ingress and egress have separate quotas. A request between two pods of this node passes the
/// proxy once in each direction, so with a shared quota it could wait at ingress for memory that it
/// holds at egress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Owner {
    /// A local pod whose outgoing connections pass the proxy because of its egress rules.
    Sender(IpAddr, ClientKind),
    /// A client whose connections pass the proxy because of the ingress rules of local pods.
    Client(IpAddr, ClientKind),
    Server(IpAddr),
    SenderNamespace(ObjectName),
    ServerNamespace(ObjectName),
}

/// Whether an ordinary client or a Gateway opened a connection, which determines the quota size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ClientKind {
    Single,
    /// The client is a Gateway on this node, whose connection to a backend needs mTLS or L7 rules.
    /// A Gateway acts for many clients, so it gets the larger quota of a server, which a single one
    /// of them cannot exhaust.
    Gateway,
}

/// The amount of each resource that one client, server or namespace may still use.
struct Quota {
    owner: Owner,
    semaphores: [Arc<Semaphore>; Resource::ALL.len()],
    /// The [measured](heap) heap memory of the owner's connections. It has the same limit as the
    /// reserved memory, which estimates mostly the same buffers.
    heap_bytes: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct Quotas {
    owners: HashMap<Owner, Arc<Quota>>,
    refusals: Arc<Refusals>,
    last_warning: Option<Instant>,
}

/// The client, server and namespace quotas from which one connection reserves its resources.
#[cfg_attr(test, derive(Default))]
pub(crate) struct Account {
    quotas: Vec<Arc<Quota>>,
    namespace: Option<ObjectName>,
    refusals: Arc<Refusals>,
    /// The [measured](heap) heap memory that is charged to this account.
    heap_bytes: AtomicUsize,
}

/// An admitted connection's access to its quotas. The connection counts against them until this is
/// dropped.
pub(crate) struct Share {
    pub(crate) account: Arc<Account>,
    connection: Permit,
    memory: Reservation,
}

/// A reserved amount of a resource. Dropping the permit returns the amount to its quotas.
#[derive(Default)]
pub(crate) struct Permit([Option<OwnedSemaphorePermit>; MAX_OWNERS]);

impl Resource {
    /// All resources that quotas limit, in declaration order, so that a variant is also an index.
    const ALL: [Self; 5] = [
        Self::Connections,
        Self::Requests,
        Self::RequestBytes,
        Self::ResponseBytes,
        Self::Memory,
    ];

    const fn client_limit(self) -> usize {
        match self {
            // Keep a client's quota below the 4,536 source ports that the proxy can use for
            // connections to one server.
            Self::Connections | Self::Requests => 4096,
            Self::RequestBytes | Self::ResponseBytes => 128 << 20,
            // This is enough for a large HTTP/1 response on each of the client's connections.
            Self::Memory => 768 << 20,
        }
    }
}

impl Owner {
    /// Returns the client, server and namespace whose quotas a connection counts against, starting
    /// with the most specific.
    fn all_of(ends: &Intercepted, kind: ClientKind, namespace: Option<&ObjectName>) -> Vec<Self> {
        let client = ends.client.ip();
        let mut owners = Vec::with_capacity(MAX_OWNERS);

        if ends.is_ingress {
            let client = if is_allocated(ends.peer) {
                client
            } else {
                client_network(client)
            };
            owners.push(Self::Client(client, kind));
            owners.push(Self::Server(ends.server.ip()));
            owners.extend(namespace.cloned().map(Self::ServerNamespace));
        } else {
            owners.push(Self::Sender(client, kind));
            owners.extend(namespace.cloned().map(Self::SenderNamespace));
        }

        owners
    }

    fn limit(&self, resource: Resource) -> usize {
        let client_limit = resource.client_limit();

        match self {
            Self::Sender(_, ClientKind::Single) | Self::Client(_, ClientKind::Single) => {
                client_limit
            }
            Self::Sender(_, ClientKind::Gateway)
            | Self::Client(_, ClientKind::Gateway)
            | Self::Server(_) => match resource {
                Resource::Memory => SERVER_MEMORY_BYTES,
                _ => client_limit * CLIENTS_PER_SERVER,
            },
            Self::SenderNamespace(_) | Self::ServerNamespace(_) => match resource {
                Resource::Memory => NAMESPACE_MEMORY_BYTES,
                _ => client_limit * CLIENTS_PER_SERVER * SERVERS_PER_NAMESPACE,
            },
        }
    }

    /// Returns how many connections a client, server or namespace may have while the process has
    /// this many free file descriptors.
    fn fair_connections(&self, free_descriptors: usize) -> usize {
        match self {
            Self::Sender(..) | Self::Client(..) | Self::Server(_) => free_descriptors,
            Self::SenderNamespace(_) | Self::ServerNamespace(_) => {
                free_descriptors.saturating_mul(SERVERS_PER_NAMESPACE)
            }
        }
    }
}

impl Quota {
    fn new(owner: &Owner) -> Arc<Self> {
        let semaphores =
            Resource::ALL.map(|resource| Arc::new(Semaphore::new(owner.limit(resource))));
        Arc::new(Self {
            owner: owner.clone(),
            semaphores,
            heap_bytes: AtomicUsize::new(0),
        })
    }

    fn semaphore(&self, resource: Resource) -> Arc<Semaphore> {
        Arc::clone(&self.semaphores[resource as usize])
    }

    fn memory(&self) -> &Semaphore {
        &self.semaphores[Resource::Memory as usize]
    }

    /// Whether the headroom for established traffic would still be free after reserving `bytes`.
    fn keeps_headroom(&self, bytes: usize) -> bool {
        let headroom_bytes = self.owner.limit(Resource::Memory) / HEADROOM_DIVISOR;
        self.free_bytes() >= bytes + headroom_bytes
    }

    /// Returns the free memory according to the reservations or the measurement, whichever is less.
    fn free_bytes(&self) -> usize {
        let limit = self.owner.limit(Resource::Memory);
        let unused_bytes = limit.saturating_sub(self.heap_bytes.load(Relaxed));
        unused_bytes.min(self.memory().available_permits())
    }

    /// Returns the resource of which too little is left for another connection, if any.
    fn shortage(&self) -> Option<Resource> {
        if self.free_connections() == 0 {
            return Some(Resource::Connections);
        }
        (!self.keeps_headroom(CONNECTION_BYTES)).then_some(Resource::Memory)
    }

    fn free_connections(&self) -> usize {
        self.semaphores[Resource::Connections as usize].available_permits()
    }
}

impl Quotas {
    /// Returns the quotas that a new connection counts against, or `None` if its client, server or
    /// namespace has too many connections or too little memory left.
    ///
    /// `namespace` is the namespace of the pod on this node. It is unknown for a moment after the pod has started.
    pub(crate) fn share(
        &mut self,
        ends: &Intercepted,
        kind: ClientKind,
        namespace: Option<&ObjectName>,
        free_descriptors: usize,
    ) -> Option<Share> {
        let mut quotas = Vec::with_capacity(MAX_OWNERS);

        for owner in Owner::all_of(ends, kind, namespace) {
            let quota = self
                .owners
                .entry(owner.clone())
                .or_insert_with_key(Quota::new);
            let limit = owner.limit(Resource::Connections);
            let open_connections = limit - quota.free_connections();

            // Lower the connection limit as the process runs out of file descriptors, so that some
            // remain for new clients.
            let effective_limit = limit.min(owner.fair_connections(free_descriptors));
            if open_connections >= effective_limit {
                self.warn_about(&owner, ends);
                self.refusals
                    .record(&owner, namespace, Resource::Connections);
                return None;
            }
            quotas.push(Arc::clone(quota));
        }

        let account = Account::new(quotas, namespace.cloned(), Arc::clone(&self.refusals));
        let mut share = Share {
            connection: Permit::default(),
            memory: Reservation::empty(&account),
            account,
        };
        share.connection = share.try_take(Resource::Connections)?;
        share
            .memory
            .grow_with_priority(CONNECTION_BYTES, Priority::NewClient)
            .ok()?;
        Some(share)
    }

    /// Whether the local pod that a connection goes to has no connection quota left for any client.
    /// If so, the connection is recorded as refused.
    pub(crate) fn is_server_full(
        &self,
        ends: &Intercepted,
        namespace: Option<&ObjectName>,
    ) -> bool {
        if !ends.is_ingress {
            return false;
        }

        let full_quota = iter::once(Owner::Server(ends.server.ip()))
            .chain(namespace.cloned().map(Owner::ServerNamespace))
            .filter_map(|owner| self.owners.get(&owner))
            .find_map(|quota| Some((quota, quota.shortage()?)));

        if let Some((quota, resource)) = full_quota {
            self.refusals.record(&quota.owner, namespace, resource);
        }
        full_quota.is_some()
    }

    /// Returns the quotas that have refused a connection or a request shortly before `now`.
    pub(crate) fn exhausted(&self, now: Instant) -> Vec<ExhaustedQuota> {
        self.refusals.recent(now)
    }

    pub(crate) fn forget_idle(&mut self) {
        self.owners.retain(|_, quota| Arc::strong_count(quota) > 1);
    }

    fn warn_about(&mut self, owner: &Owner, ends: &Intercepted) {
        if self
            .last_warning
            .is_some_and(|last| last.elapsed() < WARNING_INTERVAL)
        {
            return;
        }

        warn!(quota = ?owner, client = %ends.client, server = %ends.server, "too many connections, closing new connections");
        self.last_warning = Some(Instant::now());
    }
}

impl Account {
    fn new(
        quotas: Vec<Arc<Quota>>,
        namespace: Option<ObjectName>,
        refusals: Arc<Refusals>,
    ) -> Arc<Self> {
        Arc::new(Self {
            quotas,
            namespace,
            refusals,
            heap_bytes: AtomicUsize::new(0),
        })
    }

    fn record_refusal(&self, quota: &Quota, resource: Resource) {
        self.refusals
            .record(&quota.owner, self.namespace.as_ref(), resource);
    }
}

impl Share {
    /// Reserves memory, if all quotas of the connection have enough left.
    pub(crate) fn reserve(&self, bytes: usize) -> io::Result<Reservation> {
        self.account.reserve(bytes)
    }

    pub(crate) fn empty_reservation(&self) -> Reservation {
        Reservation::empty(&self.account)
    }

    /// Whether one of the connection's quotas has less than a quarter of its memory left.
    pub(crate) fn is_short_of_memory(&self) -> bool {
        self.account
            .quotas
            .iter()
            .any(|quota| quota.free_bytes() < quota.owner.limit(Resource::Memory) / 4)
    }

    /// Whether all quotas of the connection have more than three quarters of their memory left.
    pub(crate) fn has_ample_memory(&self) -> bool {
        self.account
            .quotas
            .iter()
            .all(|quota| quota.free_bytes() > quota.owner.limit(Resource::Memory) / 4 * 3)
    }

    /// Takes one unit of a resource, if all quotas of the connection have a unit left.
    pub(crate) fn try_take(&self, resource: Resource) -> Option<Permit> {
        let mut permit = Permit::default();

        for (part, quota) in permit.0.iter_mut().zip(&self.account.quotas) {
            let Ok(unit) = quota.semaphore(resource).try_acquire_owned() else {
                self.account.record_refusal(quota, resource);
                return None;
            };
            *part = Some(unit);
        }

        Some(permit)
    }

    /// Waits until `amount` units of a resource are free, and takes them. The amount must be within
    /// a client's limit.
    pub(crate) async fn take(&self, resource: Resource, amount: u32) -> io::Result<Permit> {
        let mut permit = Permit::default();

        for (part, quota) in permit.0.iter_mut().zip(&self.account.quotas) {
            let acquired = quota.semaphore(resource).acquire_many_owned(amount).await;
            *part = Some(acquired.map_err(io::Error::other)?);
        }

        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn ends(client: u8, server: u8, is_ingress: bool) -> Intercepted {
        Intercepted {
            client: ([10, 0, 0, client], 80).into(),
            server: ([10, 0, 1, server], 80).into(),
            is_tcp: true,
            is_ingress,
            peer: 2,
        }
    }

    #[test]
    fn a_client_at_its_limit_leaves_room_for_others() {
        let namespace = ObjectName::new("shop").unwrap();
        let namespace = Some(&namespace);
        let mut quotas = Quotas::default();
        let mut connect = |client, server| {
            quotas.share(
                &ends(client, server, true),
                ClientKind::Single,
                namespace,
                usize::MAX,
            )
        };

        let mut open: Vec<_> = iter::from_fn(|| connect(1, 100)).collect();
        assert_eq!(open.len(), 4096);
        assert!(connect(1, 101).is_none() && connect(2, 100).is_some());
        for client in 2..10 {
            open.extend(iter::from_fn(|| connect(client, 100)));
        }
        assert_eq!(open.len(), 4 * 4096);
        assert!(connect(9, 101).is_some());

        // A client at its own limit must not make a server look full.
        assert!(quotas.is_server_full(&ends(9, 100, true), namespace));
        assert!(!quotas.is_server_full(&ends(1, 101, true), namespace));

        drop(open);
        quotas.forget_idle();
        assert!(quotas.owners.is_empty());
    }

    #[test]
    fn a_gateway_may_open_more_connections_than_one_of_its_clients() {
        for is_ingress in [false, true] {
            let mut quotas = Quotas::default();

            let connect = || {
                quotas.share(
                    &ends(1, 2, is_ingress),
                    ClientKind::Gateway,
                    None,
                    usize::MAX,
                )
            };
            let open: Vec<_> = iter::from_fn(connect).collect();
            assert_eq!(open.len(), 4 * 4096);
        }
    }

    #[test]
    fn more_pods_do_not_give_a_namespace_more_of_any_resource() {
        for is_ingress in [false, true] {
            for resource in Resource::ALL {
                let mut quotas = Quotas::default();
                let mut connect = |namespace: &str, pod: u8| {
                    let namespace = ObjectName::new(namespace).unwrap();
                    quotas.share(
                        &ends(pod, pod, is_ingress),
                        ClientKind::Single,
                        Some(&namespace),
                        usize::MAX,
                    )
                };
                // The connection itself takes a part of the client's quota.
                let (taken, expected_pods) = match resource {
                    Resource::Memory => (CONNECTION_BYTES, 2),
                    _ => (1, 8),
                };
                let amount = u32::try_from(resource.client_limit() - taken).unwrap();
                let take_quota = |share: Share| share.take(resource, amount).now_or_never();

                let permits: Vec<_> = (0..100)
                    .filter_map(|pod| take_quota(connect("greedy", pod)?))
                    .collect();

                assert_eq!(permits.len(), expected_pods, "{resource:?}");
                assert!(
                    connect("shop", 100).and_then(take_quota).is_some(),
                    "{resource:?}"
                );
            }
        }
    }

    #[test]
    fn buffered_data_counts_until_it_is_dropped_even_after_its_connection() {
        let mut quotas = Quotas::default();
        let mut connect = || {
            quotas.forget_idle();
            quotas
                .share(&ends(1, 2, true), ClientKind::Single, None, usize::MAX)
                .unwrap()
        };
        let data = connect().reserve(600 << 20).unwrap().attach_to("data");

        let share = connect();
        assert!(share.is_short_of_memory() && share.reserve(600 << 20).is_err());

        drop(data);
        assert!(!share.is_short_of_memory() && share.reserve(600 << 20).is_ok());
    }

    #[test]
    fn only_handshakes_for_established_clients_may_use_the_headroom() {
        let share = Quotas::default()
            .share(&ends(1, 2, true), ClientKind::Single, None, usize::MAX)
            .unwrap();
        let free_bytes = || share.account.quotas[0].memory().available_permits();
        let handshake = |priority| TlsMemory::reserve(&share.account, priority);
        let _occupied = share
            .reserve(free_bytes() - (48 << 20) - (144 << 10))
            .unwrap();

        let _last_handshake = handshake(Priority::NewClient).unwrap();
        assert_eq!(free_bytes(), 48 << 20);
        assert!(handshake(Priority::NewClient).is_err());
        assert!(handshake(Priority::Established).is_ok());
    }

    #[test]
    fn large_headers_count_until_they_are_dropped() {
        let share = Quotas::default()
            .share(&ends(1, 2, true), ClientKind::Single, None, usize::MAX)
            .unwrap();
        let free_bytes = || share.account.quotas[0].memory().available_permits();
        let initial_bytes = free_bytes();

        for (count, len) in [(1, 60_000), (200, 0)] {
            let mut headers = hyper::HeaderMap::new();
            for _ in 0..count {
                headers.append("set-cookie", "a".repeat(len).parse().unwrap());
            }
            let original = headers.clone();

            share.account.count_headers(&mut headers).unwrap();
            assert_eq!(headers, original);
            assert_eq!(free_bytes(), initial_bytes - header_bytes(&headers));

            drop(headers);
            assert_eq!(free_bytes(), initial_bytes);
        }
    }

    #[test]
    fn exhausted_quotas_of_tenants_are_reported_for_a_while() {
        let namespace = ObjectName::new("greedy").unwrap();

        // Each client takes its whole quota, so the last client is the first to be refused.
        for (is_ingress, clients, servers, expected) in [
            (false, vec![1, 1], 1, Some("10.0.0.1 in namespace greedy")),
            (false, (1..=9).collect(), 1, Some("namespace greedy")),
            (
                true,
                (1..=5).collect(),
                1,
                Some("10.0.1.0 in namespace greedy"),
            ),
            (true, (1..=9).collect(), 9, Some("namespace greedy")),
            // A client that only exhausts its own quota is no fault of the server's namespace.
            (true, vec![1, 1], 1, None),
        ] {
            for (resource, name) in [
                (Resource::Connections, "connections"),
                (Resource::Requests, "requests"),
            ] {
                let mut quotas = Quotas::default();
                let mut permits = Vec::new();

                for &client in &clients {
                    assert_eq!(quotas.exhausted(Instant::now()), []);

                    let ends = ends(client, client % servers, is_ingress);
                    let Some(mut share) =
                        quotas.share(&ends, ClientKind::Single, Some(&namespace), usize::MAX)
                    else {
                        break;
                    };
                    share.connection = Permit::default();
                    permits.extend(
                        iter::from_fn(|| share.try_take(resource)).take(resource.client_limit()),
                    );
                }

                let exhausted = quotas.exhausted(Instant::now());
                assert_eq!(exhausted.len(), usize::from(expected.is_some()));
                if let Some(owner) = expected {
                    let text = exhausted[0].to_string();
                    assert!(text.contains(&format!("{name} of {owner},")), "{text}");
                    assert_eq!(exhausted[0].is_ingress, is_ingress);
                }
                assert_eq!(quotas.exhausted(Instant::now() + refusals::RETENTION), []);
            }
        }
    }

    #[test]
    fn greedy_pods_and_namespaces_leave_descriptors_for_a_newcomer() {
        let mut quotas = Quotas::default();
        let mut open = Vec::new();
        let mut connect_until_refused = |namespace: &str, pod: u8| {
            let namespace = ObjectName::new(namespace).unwrap();
            let before = open.len();

            // The process has 3,000 descriptors, and a connection has two sockets.
            while let Some(share) = quotas.share(
                &ends(pod, 100, false),
                ClientKind::Single,
                Some(&namespace),
                3000 - 2 * open.len(),
            ) {
                open.push(share);
            }
            open.len() - before
        };

        assert_eq!(connect_until_refused("greedy", 1), 1000);
        assert_eq!(connect_until_refused("greedy", 2), 200);
        for pod in 3..100 {
            assert_eq!(connect_until_refused("greedy", pod), 0);
        }
        assert_eq!(connect_until_refused("shop", 100), 200);
    }
}
