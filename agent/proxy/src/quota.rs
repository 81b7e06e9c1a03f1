//! Limits for each client, so that it cannot take the memory of others.
//!
//! A pod with ingress rules has a quota of its own, too, because clients outside can have many addresses.
//!
//! The quotas together can exceed the file descriptors of the process. So none gets more connections than there are free
//! descriptors, which always leaves some for a newcomer. Switches share their buffers so (Choudhury and Hahne, "Dynamic Queue Length
//! Thresholds").

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_proxy_contract::Intercepted;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

use crate::sockets::client_network;

/// A pod with ingress rules gets as much as so many clients.
const CLIENTS_PER_SERVER: usize = 4;
/// Time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    Connections,
    /// HTTP requests in flight.
    Requests,
    /// Frames of Kafka in memory.
    RequestBytes,
    /// They have their own limit, because a broker reads the next request only when its response is sent.
    ResponseBytes,
    /// Connections of HTTP/2 that may have megabytes on their way. Further ones are slower on long paths.
    LargeWindows,
}

/// The limits of a client, by [`Resource`]. The proxy has 4,536 ports for its connections to one server.
const LIMITS: [usize; 5] = [4096, 4096, 128 << 20, 128 << 20, 64];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Owner {
    /// A pod with egress rules.
    Sender(IpAddr, ClientKind),
    /// A client of pods with ingress rules.
    Client(IpAddr, ClientKind),
    Server(IpAddr),
}

/// Who has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ClientKind {
    Single,
    /// A Gateway of this node, whose connection needs mTLS or L7 rules. It may open as many connections as it accepts, so
    /// that one of its clients cannot use up the quota of all.
    Gateway,
}

struct Quota([Arc<Semaphore>; LIMITS.len()]);

#[derive(Default)]
pub(crate) struct Quotas {
    owners: HashMap<Owner, Arc<Quota>>,
    last_warning: Option<Instant>,
}

/// The quotas that a connection uses.
pub(crate) struct Share {
    quotas: [Option<Arc<Quota>>; 2],
    _connection: Permit,
}

/// An amount of a resource. Dropping it returns the amount.
#[derive(Default)]
pub(crate) struct Permit([Option<OwnedSemaphorePermit>; 2]);

impl Quotas {
    /// Returns the share of a new connection. `None` if there are too many. `room` is the number of free descriptors.
    pub(crate) fn share(
        &mut self,
        packet: &Intercepted,
        kind: ClientKind,
        room: usize,
    ) -> Option<Share> {
        let client_factor = match kind {
            ClientKind::Single => 1,
            ClientKind::Gateway => CLIENTS_PER_SERVER,
        };
        let mut quota = |owner, factor: usize| {
            let new = || {
                Arc::new(Quota(
                    LIMITS.map(|limit| Arc::new(Semaphore::new(limit * factor))),
                ))
            };
            Some(Arc::clone(self.owners.entry(owner).or_insert_with(new)))
        };
        let (client, server) = (packet.client.ip(), packet.server.ip());
        let client_key = if is_allocated(packet.peer) {
            client
        } else {
            client_network(client)
        };
        let quotas = if packet.is_ingress {
            [
                quota(Owner::Client(client_key, kind), client_factor),
                quota(Owner::Server(server), CLIENTS_PER_SERVER),
            ]
        } else {
            [quota(Owner::Sender(client, kind), client_factor), None]
        };
        // The table holds a reference, and so does each connection.
        let has_room = quotas
            .iter()
            .flatten()
            .all(|quota| Arc::strong_count(quota) <= room);
        let unused = Share {
            quotas,
            _connection: Permit::default(),
        };
        let permit = unused.try_take(Resource::Connections).filter(|_| has_room);
        if permit.is_none()
            && self
                .last_warning
                .is_none_or(|last| last.elapsed() > WARNING_INTERVAL)
        {
            warn!(%client, %server, "too many connections of a client or to a pod, closing new ones");
            self.last_warning = Some(Instant::now());
        }
        Some(Share {
            _connection: permit?,
            quotas: unused.quotas,
        })
    }

    /// Whether the server on this node can get no further connection, whichever client opens it.
    pub(crate) fn is_server_full(&self, ends: &Intercepted) -> bool {
        let quota = self.owners.get(&Owner::Server(ends.server.ip()));
        let is_full =
            |quota: &Arc<Quota>| quota.0[Resource::Connections as usize].available_permits() == 0;
        ends.is_ingress && quota.is_some_and(is_full)
    }

    pub(crate) fn forget_idle(&mut self) {
        self.owners.retain(|_, quota| Arc::strong_count(quota) > 1);
    }
}

impl Share {
    /// Takes one unit, if there is one.
    pub(crate) fn try_take(&self, resource: Resource) -> Option<Permit> {
        let mut permit = Permit::default();
        for (part, quota) in permit.0.iter_mut().zip(self.quotas.iter().flatten()) {
            *part = Some(
                Arc::clone(&quota.0[resource as usize])
                    .try_acquire_owned()
                    .ok()?,
            );
        }
        Some(permit)
    }

    /// Waits for an amount, which must be within the limit.
    pub(crate) async fn take(&self, resource: Resource, amount: u32) -> io::Result<Permit> {
        let mut permit = Permit::default();
        for (part, quota) in permit.0.iter_mut().zip(self.quotas.iter().flatten()) {
            *part = Some(
                Arc::clone(&quota.0[resource as usize])
                    .acquire_many_owned(amount)
                    .await
                    .map_err(io::Error::other)?,
            );
        }
        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_at_its_limit_leaves_room_for_others() {
        let mut quotas = Quotas::default();
        let ends = |client: u8, server: u8| Intercepted {
            client: ([10, 0, 0, client], 80).into(),
            server: ([10, 0, 0, server], 80).into(),
            is_tcp: true,
            is_ingress: true,
            peer: 2,
        };
        let mut connect =
            |client, server| quotas.share(&ends(client, server), ClientKind::Single, usize::MAX);

        let mut open: Vec<_> = std::iter::from_fn(|| connect(1, 100)).collect();
        assert_eq!(open.len(), 4096);
        assert!(connect(1, 101).is_none() && connect(2, 100).is_some());
        for client in 2..10 {
            open.extend(std::iter::from_fn(|| connect(client, 100)));
        }
        assert_eq!(open.len(), 4 * 4096);
        assert!(connect(9, 101).is_some());

        // A client at its own limit must not make a server look full.
        assert!(quotas.is_server_full(&ends(9, 100)));
        assert!(!quotas.is_server_full(&ends(1, 101)));

        drop(open);
        quotas.forget_idle();
        assert!(quotas.owners.is_empty());
    }

    #[test]
    fn a_gateway_may_open_more_connections_than_one_of_its_clients() {
        for is_ingress in [false, true] {
            let ends = Intercepted {
                client: ([10, 0, 0, 1], 80).into(),
                server: ([10, 0, 0, 2], 80).into(),
                is_tcp: true,
                is_ingress,
                peer: 2,
            };
            let mut quotas = Quotas::default();

            let connect = || quotas.share(&ends, ClientKind::Gateway, usize::MAX);
            let open: Vec<_> = std::iter::from_fn(connect).collect();
            assert_eq!(open.len(), 4 * 4096);
        }
    }

    #[test]
    fn greedy_clients_leave_descriptors_for_a_newcomer() {
        let (mut quotas, mut open) = (Quotas::default(), Vec::new());
        let mut connect = |pod: u8| {
            let [client, server] = [pod, 100].map(|last| ([10, 0, 0, last], 80).into());
            let packet = Intercepted {
                client,
                server,
                is_tcp: true,
                is_ingress: false,
                peer: 2,
            };
            // A connection has two sockets.
            let room = 3000_usize.saturating_sub(2 * open.len());
            quotas
                .share(&packet, ClientKind::Single, room)
                .map(|share| open.push(share))
                .is_some()
        };
        let taken = [1, 2, 3].map(|pod| (0..3000).take_while(|_| connect(pod)).count());
        assert_eq!(taken, [1000, 333, 111]);
        assert!(connect(4) && !connect(1));
    }
}
