//! Reads the kernel's routes without keeping all of them in memory.
//!
//! A node has up to three routes for each node of the mesh, and a decoded route takes about 1 KB.
//! The asynchronous netlink connection would queue a whole dump before its first route is read.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};

use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::RouteMessage;
use tokio::task::spawn_blocking;

use super::blocking::BlockingSocket;
use super::{Netlink, NetlinkError, PROTOCOL};

/// A socket for route dumps, which serves one dump at a time.
pub(super) struct RouteDumps(Arc<Mutex<BlockingSocket>>);

/// A message of a dump, or `None` if it is not a route that can be decoded. Another program's
/// unusual route must not hide the remaining routes.
struct DumpedRoute(Option<RouteMessage>);

impl NetlinkDeserializable for DumpedRoute {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(match RouteNetlinkMessage::deserialize(header, payload) {
            Ok(RouteNetlinkMessage::NewRoute(route)) => Self(Some(route)),
            _ => Self(None),
        })
    }
}

impl RouteDumps {
    /// Opens the socket in the network namespace of the calling thread.
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self(Arc::new(Mutex::new(BlockingSocket::open(None)?))))
    }
}

impl Netlink {
    /// Passes the routes of both address families and all tables to `select`, and returns what it
    /// keeps of them.
    pub(crate) async fn routes<T: Send + 'static>(
        &self,
        select: impl Fn(RouteMessage) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>, NetlinkError> {
        let socket = Arc::clone(&self.routes.0);
        let dumping = spawn_blocking(move || {
            let socket = socket.lock().unwrap_or_else(PoisonError::into_inner);
            dump(&socket, select)
        });

        let result = dumping.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|source| NetlinkError::new("list routes", source))
    }

    /// Returns the routes that the agent has not installed.
    pub(crate) async fn foreign_routes(&self) -> Result<Vec<RouteMessage>, NetlinkError> {
        self.routes(|route| (route.header.protocol != PROTOCOL).then_some(route))
            .await
    }
}

fn dump<T>(
    socket: &BlockingSocket,
    select: impl Fn(RouteMessage) -> Option<T>,
) -> io::Result<Vec<T>> {
    let families = [
        RouteMessageBuilder::<Ipv4Addr>::new().build(),
        RouteMessageBuilder::<Ipv6Addr>::new().build(),
    ];

    let mut selected = Vec::new();
    for family in families {
        let request = RouteNetlinkMessage::GetRoute(family);
        socket.request(request, NLM_F_DUMP, |DumpedRoute(route)| {
            selected.extend(route.and_then(&select));
            true
        })?;
    }
    Ok(selected)
}
