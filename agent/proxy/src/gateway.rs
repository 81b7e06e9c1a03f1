//! Connections to a Gateway.
//!
//! ```text
//! port ─┬─► HTTP ──────────────────────────────────────────┬─► http: a route for each request
//!       ├─► server name ─► listener ─┬─► handshake ─┬──────┘
//!       │                            └──────────────┴──────┬─► route ─► a backend ─► tunnel
//!       └─► TCP ───────────────────────────────────────────┘
//! ```
//!
//! The datapath enforces the policies of a Gateway at its interface, as it does for a pod. So
//! nothing here looks at them.

mod datagrams;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_agent_mesh::ListenerPort;
use landbridge_daemon::proxy_protocol;
use landbridge_kvstore_schema::{ListenerProtocol, RouteBackend};
use landbridge_proxy_contract::events::Details;
use rustls::{ServerConfig, ServerConnection};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

pub(crate) use self::datagrams::DatagramRoutes;
use crate::balancer::Service;
use crate::connection::Connection;
use crate::events::printable_reason;
use crate::mtls::HANDSHAKE_TIMEOUT;
use crate::protocols::http::{self, Destination};
use crate::protocols::{Side, tls, tunnel};
use crate::quota::{Priority, TlsMemory};
use crate::routes::{GatewayPort, LocalGateway, Routes, draw_backend};
use crate::sync::when_woken;
use crate::transport::{Activity, encrypted, tapped};

/// How a Gateway handles one connection: whether it terminates TLS, and where it forwards the
/// traffic. The settings are copied, so that a long-lived connection does not keep an outdated
/// routing table in memory.
struct Plan {
    termination: Option<Termination>,
    forwarding: Forwarding,
}

/// The name and TLS configuration of a Gateway listener that terminates TLS.
struct Termination {
    listener: String,
    config: Arc<ServerConfig>,
}

enum Forwarding {
    /// The connection carries HTTP, and each request is routed separately.
    Requests,
    Connection {
        route: Arc<str>,
        backend: Box<RouteBackend>,
        /// Whether the Gateway may use TLS towards the backend. It is false if the client's own TLS
        /// is passed through.
        may_encrypt: bool,
    },
}

/// Serves a connection until it ends or its Gateway is deleted.
pub(crate) async fn serve(
    connection: Arc<Connection>,
    gateway: Arc<LocalGateway>,
    mut client: Side,
) -> io::Result<()> {
    // Reject a Gateway that is its own backend, because a request would loop until it used
    // up all connections.
    if gateway.endpoint.addresses.contains(&connection.client.ip()) {
        return Err(io::Error::other("the Gateway has called itself"));
    }

    let directory = &connection.context.directory;
    let record = directory.routes().record_of(&gateway.name);
    let record = record.ok_or_else(|| io::Error::other("the Gateway has no listeners"))?;

    let activity = record
        .frontend
        .stream_timeout_seconds
        .map(|_| Activity::default());
    if let Some(activity) = &activity {
        client.transport = tapped(client.transport, activity.clone());
    }

    let port = GatewayPort {
        gateway: Arc::clone(&gateway),
        port: connection.destination.port(),
        secured_by: None,
        client: connection.client.ip(),
        is_trusted: record.frontend.trusts(connection.client.ip()),
        record,
        activity,
    };

    tokio::select! {
        biased;
        ended = serve_listener(&connection, port, client) => ended,
        () = when_woken(directory.gateway_removed(&gateway, connection.destination.ip())) => {
            Err(io::Error::other("the Gateway was deleted"))
        }
    }
}

/// Serves a connection to a Gateway port: selects the listener by SNI, terminates TLS if the
/// listener is configured to, and then routes either each HTTP request or the whole connection.
async fn serve_listener(
    connection: &Arc<Connection>,
    mut port: GatewayPort,
    mut client: Side,
) -> io::Result<()> {
    if port.record.frontend.has_proxy_protocol && port.is_trusted {
        let reading = proxy_protocol::read_header(&mut client.transport, &mut client.unread);
        let header = timeout(HANDSHAKE_TIMEOUT, Box::pin(reading))
            .await??
            .ok_or_else(|| {
                io::Error::other("the connection lacks a valid PROXY protocol header")
            })?;
        if let Some(named_client) = header.client {
            port.client = named_client;
        }
    }

    let directory = &connection.context.directory;
    let protocol = protocol_of_port(&directory.routes(), &port);

    let server_name = if protocol.is_some_and(ListenerProtocol::has_tls) {
        tls::read_server_name(connection, &mut client)
            .await?
            .unwrap_or_default()
    } else {
        String::new()
    };

    // If no listener or route matches, reset the connection instead of sending a TLS alert.
    // The Gateway API conformance suite requires this.
    let plan = Plan::new(&directory.routes(), &port, protocol, &server_name)
        .ok_or_else(|| io::Error::other("no listener or route matches the connection"))?;

    if let Some(termination) = plan.termination {
        let handshake = Box::pin(accept_tls(connection, termination.config, client));
        client = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        port.secured_by = Some(termination.listener);
    }

    match plan.forwarding {
        Forwarding::Requests => {
            timeout(port.idle_timeout(), client.read_first(|_| true)).await??;
            http::serve(Arc::clone(connection), client, Destination::Gateway(port)).await
        }
        Forwarding::Connection {
            route,
            backend,
            may_encrypt,
        } => {
            let service = directory
                .service_for_gateway(&port.gateway, &backend, may_encrypt)
                .ok_or_else(|| io::Error::other("the backend of the route is invalid"))?;

            let _logged = port.record.frontend.has_access_log.then(|| {
                let mut entry = connection.context.access_log.open(
                    &port.gateway.name,
                    port.client,
                    server_name,
                );
                entry.edit(|entry| entry.route = Some(route));
                entry
            });
            tokio::select! {
                biased;
                ended = tunnel_to_service(connection, port.client, &service, client) => ended,
                error = port.stalled(|| true) => Err(error),
            }
        }
    }
}

/// Connects to one backend of a service, and copies bytes between the client and that backend.
async fn tunnel_to_service(
    connection: &Connection,
    client_ip: IpAddr,
    service: &Service,
    client: Side,
) -> io::Result<()> {
    service.caller.wait_for_service().await?;

    // Apply the per-client request limit, so that one client cannot use up all of the
    // Gateway's connections to a backend.
    let limit = service.caller.frontend().source.settings.max_requests;
    let _open_connection = service
        .caller
        .admit_through(connection.client.ip(), client_ip, limit)
        .ok_or_else(|| io::Error::other("the client has too many connections to the service"))?;

    let server = Box::pin(connection.connect_backend(service)).await?;
    Box::pin(tunnel::run(client, Side::new(server))).await
}

/// Returns the protocol of any listener at a port. Either all of them have TLS, or none does.
fn protocol_of_port(routes: &Routes, port: &GatewayPort) -> Option<ListenerProtocol> {
    let mut listeners = routes
        .tables()
        .listeners(&port.gateway.name, ListenerPort::Tcp(port.port));
    Some(listeners.next()?.listener.protocol)
}

impl Plan {
    /// Decides how to handle a connection to a Gateway port, given its SNI `server_name`. Returns
    /// `None` if there is no matching listener, TLS configuration, route or backend.
    fn new(
        routes: &Routes,
        port: &GatewayPort,
        port_protocol: Option<ListenerProtocol>,
        server_name: &str,
    ) -> Option<Self> {
        // For plain HTTP, the listener is selected later, by the `Host` header of each request.
        if port_protocol? == ListenerProtocol::Http {
            return Some(Self {
                termination: None,
                forwarding: Forwarding::Requests,
            });
        }

        let routed_listener = port.listener(routes, server_name)?;
        let listener = &routed_listener.listener;

        let termination = match listener.protocol {
            ListenerProtocol::Https | ListenerProtocol::Tls => Some(Termination {
                listener: listener.name.clone(),
                config: routes.server_tls(&port.gateway.name, listener)?,
            }),
            _ => None,
        };

        let forwarding = if listener.protocol == ListenerProtocol::Https {
            Forwarding::Requests
        } else {
            let entry = routed_listener.routes.for_connection(server_name)?;
            Forwarding::Connection {
                route: Arc::clone(&entry.name),
                backend: Box::new(draw_backend(entry.rule())?.clone()),
                may_encrypt: listener.protocol != ListenerProtocol::TlsPassthrough,
            }
        };
        Some(Self {
            termination,
            forwarding,
        })
    }
}

/// Completes the TLS handshake whose `ClientHello` was already read. A failure is reported in
/// the flow log.
async fn accept_tls(
    connection: &Connection,
    config: Arc<ServerConfig>,
    client: Side,
) -> io::Result<Side> {
    let memory = TlsMemory::reserve(&connection.share.account, Priority::NewClient)?;

    // Replay the buffered `ClientHello` into the TLS session. Errors are ignored, because
    // the handshake then fails and sends the TLS alert.
    let feed_hello = |session: &mut ServerConnection| {
        let mut hello = &client.unread[..];
        while !hello.is_empty()
            && matches!(session.read_tls(&mut hello), Ok(1..))
            && session.process_new_packets().is_ok()
        {}
    };
    let handshake = TlsAcceptor::from(config).accept_with(client.transport, feed_hello);

    match handshake.into_fallible().await {
        Ok(stream) => Ok(Side::new(memory.finish_handshake(encrypted(stream)))),
        Err((error, mut transport)) => {
            connection
                .context
                .recorder
                .note_denied(connection.ends(), || Details::TlsFailed {
                    reason: printable_reason(&error),
                });
            // The connection is closed gracefully, because a reset could overtake the TLS alert.
            let _ = transport.shutdown().await;
            Err(error)
        }
    }
}
