//! The flow relay: serves Hubble's API for all nodes of this cluster, in place of Cilium's Hubble Relay. The service
//! `landbridge.traffic.v1.Traffic` adds up the connections between workloads.
//!
//! ```text
//! clusterctl ─────────── Unix socket of the admin API ─┐                  ┌─► agents of this cluster
//! hubble, dashboards ─── port 4245, mutual TLS ────────┼─► RelayService ──┤
//! relays of peers ────── port 4245, mutual TLS ────────┘                  └─► relays of peers, but not for a peer
//! ```
//!
//! - A peer can only read flows while it has the `reads_flows` permission, and only the flows of
//!   this cluster's nodes.
//! - Responses from peers are validated, so that a peer can only report flows for its own nodes.
//! - If a client stops reading, flows are buffered in the agents.

mod access;
mod limits;
mod observer;
mod peer_response;
mod peers;
mod servers;
mod status;
mod traffic;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use landbridge_api::hubble::observer::observer_server::ObserverServer;
use landbridge_api::traffic::traffic_server::TrafficServer;
use landbridge_daemon::mutual_tls::{ServerFiles, accept, until_revoked};
use landbridge_kvstore_schema::{ClientKey, ClusterName};
use landbridge_pki::Pki;
use landbridge_pki::user::User;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::service::RoutesBuilder;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tracing::info;

use self::access::Access;
use self::limits::Limits;
use self::observer::RelayService;
use self::peers::PeerRelays;
use self::servers::Servers;
use crate::agents::AgentConnections;
use crate::peers::key_files::KeyFiles;
use crate::peers::tunnel::Tunnels;
use crate::store::LocalRecords;

/// The service name that Hubble clients use in gRPC health checks.
const HEALTH_SERVICE: &str = "hubble.server.Observer";
/// Size limit for requests to the flow relay, which consist mostly of flow filters.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// Maximum number of concurrent calls per connection.
const MAX_CALLS: u32 = 128;
/// Maximum total number of connections to the flow relay from anyone other than this cluster's
/// Hubble clients and administrators.
const MAX_OTHER_CONNECTIONS: usize = 32;
/// A connection that does not answer pings is closed after `PING_INTERVAL` plus `PING_TIMEOUT`.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a stopping apiserver waits for clients to receive the end of their flow streams.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The flow relay, which serves the flows of all nodes. Clones share the same concurrency limits.
#[derive(Clone)]
pub struct Relay {
    cluster: ClusterName,
    servers: Arc<Servers>,
    records: LocalRecords,
    limits: Arc<Limits>,
}

impl Relay {
    pub fn new(
        cluster: ClusterName,
        agents: AgentConnections,
        records: LocalRecords,
        keys: KeyFiles,
        tunnels: Tunnels,
    ) -> Self {
        let peers = PeerRelays::new(records.peers.clone(), keys, tunnels);
        let servers = Servers {
            cluster: cluster.clone(),
            agents,
            peers,
        };
        Self {
            cluster,
            servers: Arc::new(servers),
            records,
            limits: Arc::new(Limits::new()),
        }
    }

    /// Returns the relay's gRPC services for clients that may read all flows. They serve until
    /// `stop` is cancelled.
    pub async fn local_routes(&self, stop: &CancellationToken) -> RoutesBuilder {
        self.routes(Access::Everything, stop).await
    }

    /// Serves the flow relay with mutual TLS on `listener` until `stop` is cancelled.
    ///
    /// # Errors
    /// If the server fails.
    pub async fn serve(
        self,
        listener: TcpListener,
        files: ServerFiles,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let access = Access::ByCertificate {
            cluster: self.cluster.clone(),
            readers: self.records.readers.clone(),
        };
        let routes = self.routes(access, &stop).await.routes();

        // This cluster's Hubble clients and administrators do not count towards
        // `MAX_OTHER_CONNECTIONS`.
        let users = [User::Hubble, User::Admin].map(|user| user.common_name(&self.cluster));
        let is_preferred_user = move |name: &str| users.iter().any(|user| user == name);
        let (sender, connections) = mpsc::channel(1);
        let accepting = accept(
            listener,
            files,
            is_preferred_user,
            MAX_OTHER_CONNECTIONS,
            sender,
        );

        // Close a connection when its client key is revoked. Until the revocation list is loaded,
        // every key counts as revoked.
        let connections = until_revoked(
            connections,
            self.records.revoked.clone(),
            |revoked, user, fingerprint| {
                let key = ClientKey {
                    user: user.to_owned(),
                    fingerprint,
                };
                revoked
                    .as_ref()
                    .is_none_or(|revoked| revoked.records.contains_key(&key))
            },
        );

        let served = server()
            .add_routes(routes)
            .serve_with_incoming_shutdown(connections, stop.clone().cancelled_owned());
        tokio::select! {
            served = served => served.context("cannot serve the flow relay"),
            never = accepting => never,
            // Limit the graceful shutdown, which a client that has stopped reading would block.
            () = async { stop.cancelled().await; sleep(STOP_TIMEOUT).await } => Ok(()),
        }
    }

    async fn routes(&self, access: Access, stop: &CancellationToken) -> RoutesBuilder {
        let service = RelayService {
            access,
            servers: Arc::clone(&self.servers),
            limits: Arc::clone(&self.limits),
            stop: stop.clone(),
        };

        let (health, health_service) = tonic_health::server::health_reporter();
        health
            .set_service_status(HEALTH_SERVICE, ServingStatus::Serving)
            .await;

        let mut routes = RoutesBuilder::default();
        let traffic = TrafficServer::new(service.clone());
        routes.add_service(traffic.max_decoding_message_size(MAX_REQUEST_BYTES));
        routes
            .add_service(ObserverServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES));
        routes.add_service(health_service);
        routes
    }
}

fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .max_concurrent_streams(MAX_CALLS)
}

/// Opens the relay port, which uses the store's server certificate.
///
/// # Errors
/// If the port is in use, or there is no certificate.
pub async fn listen(
    address: SocketAddr,
    pki: &Pki,
    hosts: &[String],
) -> anyhow::Result<(TcpListener, ServerFiles)> {
    let listener = TcpListener::bind(address).await;
    let listener =
        listener.with_context(|| format!("--hubble-relay-listen: cannot listen at {address}"))?;
    let files = pki.server(hosts, SystemTime::now())?;
    info!(%address, "the flow relay is running");
    Ok((
        listener,
        ServerFiles {
            ca: Some(files.ca),
            certificate: files.certificate,
            key: files.key,
        },
    ))
}
