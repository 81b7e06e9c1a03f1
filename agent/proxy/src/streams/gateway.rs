//! Connections to a Gateway.
//!
//! ```text
//! port ─┬─► HTTP ──────────────────────────────────────────┬─► http: a route for each request
//!       ├─► server name ─► listener ─┬─► handshake ─┬──────┘
//!       │                            └──────────────┴──────┬─► route ─► a backend ─► tunnel
//!       └─► TCP ───────────────────────────────────────────┘
//! ```
//!
//! The programs enforce the policies of a Gateway at its interface, as for a pod. So nothing here looks at them.

mod datagrams;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use landbridge_agent_mesh::RoutedListener;
use landbridge_kvstore_schema::{ListenerProtocol, RouteBackend, RouteRule};
use rustls::{ServerConfig, ServerConnection};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

pub(crate) use self::datagrams::DatagramRoutes;
use super::balancer::{Caller, Dial, Directory, LocalGateway, Routes};
use super::tls::{HELLO_TIMEOUT, read_name};
use super::transport::{Transport, encrypted, plain, reset, socket};
use super::{Connection, FIRST_BYTES, FIRST_REQUEST_TIMEOUT, Parent, http};

/// Where a client has reached a Gateway.
#[derive(Clone)]
pub(super) struct GatewayPort {
    pub(super) gateway: Arc<LocalGateway>,
    pub(super) port: u16,
    /// The listener of its handshake. `None` without TLS.
    pub(super) secured_by: Option<String>,
}

/// The way to the backends of a route.
pub(super) struct Way {
    pub(super) source: IpAddr,
    pub(super) caller: Arc<Caller>,
    pub(super) dial: Dial,
}

impl GatewayPort {
    pub(super) const fn new(gateway: Arc<LocalGateway>, port: u16) -> Self {
        Self {
            gateway,
            port,
            secured_by: None,
        }
    }

    pub(super) fn listener<'a>(
        &self,
        routes: &'a Routes,
        host: &str,
    ) -> Option<&'a RoutedListener> {
        routes
            .tables()
            .listener(&self.gateway.name, (self.port, false), host)
    }
}

impl LocalGateway {
    /// `None` if the backend or its TLS is invalid. Connections that the Gateway has not decrypted get no further TLS.
    pub(super) fn way(
        &self,
        directory: &Directory,
        backend: &RouteBackend,
        may_encrypt: bool,
    ) -> Option<Way> {
        let tls = match backend.tls.as_ref().filter(|_| may_encrypt) {
            Some(policy) => Some(directory.routes().backend_tls(
                &self.name,
                policy,
                backend.is_http2,
            )?),
            None => None,
        };
        let tag = tls.as_ref().map_or(0, |tls| tls.id);
        let (source, caller) =
            directory.route_caller(&self.endpoint.addresses, tag, backend.port.as_ref()?)?;
        Some(Way {
            source,
            caller,
            dial: Dial::AsGateway(tls),
        })
    }
}

/// Selects a backend by the weights.
pub(super) fn draw(rule: &RouteRule) -> Option<&RouteBackend> {
    let sum: u64 = rule
        .backends
        .iter()
        .map(|backend| u64::from(backend.weight))
        .sum();
    let (position, mut end) = (fastrand::u64(..).checked_rem(sum)?, 0);
    rule.backends.iter().find(|backend| {
        end += u64::from(backend.weight);
        position < end
    })
}

pub(super) async fn serve(mut connection: Connection, mut client: TcpStream) -> io::Result<()> {
    let Some((directory, Parent::Gateway(at))) = &mut connection.routes else {
        return Ok(());
    };
    // A backend with its own address: one request would go round until all connections are taken.
    if at
        .gateway
        .endpoint
        .addresses
        .contains(&connection.packet.client.ip())
    {
        reset(&client);
        return Ok(());
    }
    let any = directory
        .routes()
        .tables()
        .listeners(&at.gateway.name, (at.port, false))
        .next()
        .map(|any| any.listener.protocol);
    let (mut first, mut host) = (BytesMut::new(), String::new());
    if any.is_some_and(ListenerProtocol::has_tls) {
        host = timeout(HELLO_TIMEOUT, Box::pin(read_name(&mut client, &mut first)))
            .await??
            .unwrap_or_default();
    }
    // A long connection must not keep a version of all routes.
    let (protocol, tls, backend) = {
        let routes = directory.routes();
        let found = if any == Some(ListenerProtocol::Http) {
            None
        } else {
            at.listener(&routes, &host)
        };
        let tls = found.filter(|found| {
            matches!(
                found.listener.protocol,
                ListenerProtocol::Https | ListenerProtocol::Tls
            )
        });
        at.secured_by = tls.map(|found| found.listener.name.clone());
        (
            found
                .map(|found| found.listener.protocol)
                .or(any.filter(|any| !any.has_tls())),
            tls.and_then(|found| routes.server_tls(&at.gateway.name, &found.listener)),
            found
                .and_then(|found| draw(found.routes.for_connection(&host)?.rule()))
                .cloned(),
        )
    };
    let mut client = match (protocol, tls) {
        (Some(ListenerProtocol::Https | ListenerProtocol::Tls), Some(tls)) => {
            timeout(
                HELLO_TIMEOUT,
                Box::pin(accept(tls, client, &std::mem::take(&mut first))),
            )
            .await??
        }
        (
            Some(ListenerProtocol::Http | ListenerProtocol::TlsPassthrough | ListenerProtocol::Tcp),
            _,
        ) => plain(client),
        // Without an alert of TLS, as the conformance suite demands.
        _ => {
            reset(&client);
            return Ok(());
        }
    };
    if matches!(
        protocol,
        Some(ListenerProtocol::Http | ListenerProtocol::Https)
    ) {
        let read = async {
            while first.len() < FIRST_BYTES && client.read_buf(&mut first).await? > 0 {}
            io::Result::Ok(())
        };
        timeout(FIRST_REQUEST_TIMEOUT, read).await??;
        return http::serve(connection, client, first.freeze()).await;
    }
    let way = backend.and_then(|backend| {
        at.gateway.way(
            directory,
            &backend,
            protocol != Some(ListenerProtocol::TlsPassthrough),
        )
    });
    let connected = async {
        let Way {
            source,
            caller,
            dial,
        } = way?;
        caller.wait_for_service().await.ok()?;
        Box::pin(caller.connect(source, &dial)).await
    };
    let Some((server, _counted)) = connected.await else {
        reset(socket(&client));
        return Ok(());
    };
    connection
        .tunnel([(client, first.freeze()), (server, Bytes::new())], |_| true)
        .await
}

/// Completes the TLS handshake. `hello` has the bytes that were already read from the client.
async fn accept(
    tls: Arc<ServerConfig>,
    client: TcpStream,
    mut hello: &[u8],
) -> io::Result<Transport> {
    // After an error, the handshake sends the alert.
    let give = |session: &mut ServerConnection| {
        while !hello.is_empty()
            && matches!(session.read_tls(&mut hello), Ok(1..))
            && session.process_new_packets().is_ok()
        {}
    };
    TlsAcceptor::from(tls)
        .accept_with(client, give)
        .await
        .map(encrypted)
}
