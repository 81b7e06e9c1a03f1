//! An authorizing etcd proxy, which checks each request against the access rules and forwards it to
//! an external etcd cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use super::{CLIENTS, StartError};
use crate::accept::{Protocol, READY_CONNECTIONS, accept_loop};
use crate::access::AccessRules;
use crate::connection::Connection;
use crate::fair_semaphore::FairSemaphore;
use crate::grpc::proto::etcdserverpb as pb;
use crate::grpc::proxy::{Etcd, EtcdOptions, Health, ProxyMembers, ProxyService};
use crate::handover::Handover;
use crate::listen::{ListenAddress, ListenUrl};
use crate::open_files;
use crate::tls::TlsSource;
use crate::tls_settings::ServerTls;
use crate::transport::Listener;
use crate::watching_users::WatchingUsers;

/// Maximum number of concurrent calls per connection. Each call may hold a response in memory.
const MAX_STREAMS: u32 = 256;

/// The configuration of the proxy that enforces access rules in front of an external etcd cluster.
pub struct ProxyOptions {
    pub listen: SocketAddr,
    pub tls: ServerTls,
    pub rules: watch::Receiver<AccessRules>,
    pub members: ProxyMembers,
    pub etcd: EtcdOptions,
    /// How long a client may be silent before the proxy sends an HTTP/2 ping.
    pub ping_interval: Duration,
    /// How long the proxy waits for the answer to a ping before it closes the connection.
    pub ping_timeout: Duration,
}

/// A running etcd proxy, which serves the KV, Watch and Lease services and the member list.
/// Dropping the value stops the proxy.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    etcd: Arc<Etcd>,
    watching_users: WatchingUsers,
    handover: Handover,
    _tasks: JoinSet<()>,
    _stop: DropGuard,
}

impl Proxy {
    /// Starts accepting TLS connections and forwarding their requests to etcd. Returns without
    /// waiting for etcd to become reachable.
    ///
    /// # Errors
    /// [`StartError`] if the address or a TLS file cannot be used.
    pub fn start(options: ProxyOptions) -> Result<Self, StartError> {
        let ProxyOptions {
            listen,
            tls,
            rules,
            members,
            etcd,
            ping_interval,
            ping_timeout,
        } = options;
        let etcd = Arc::new(Etcd::new(etcd).map_err(StartError::Etcd)?);
        let protocol = Protocol::Tls(Arc::new(TlsSource::new(tls)?));

        let listen_error = |source| StartError::Listen {
            url: ListenUrl::https(listen),
            source,
        };
        let listener = Listener::bind(&ListenAddress::Tcp(listen)).map_err(listen_error)?;
        let address = match listener.address().map_err(listen_error)? {
            ListenAddress::Tcp(address) => address,
            ListenAddress::Unix(_) => listen,
        };

        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let (connection_sender, accepted_connections) = mpsc::channel(READY_CONNECTIONS);
        // Client connections may use only half of the file descriptors, because the proxy also
        // opens a connection to etcd for each user.
        let connection_permits = FairSemaphore::new(open_files::max_connections() / 2);
        let close = stop.clone();
        let handover = Handover::default();
        let tunnels = handover.clone();
        let admit = move |stream| {
            let connection = Connection::admit(stream, &connection_permits, close.clone())?;
            Ok(tunnels.filter(connection))
        };
        tasks.spawn(accept_loop(
            listener,
            protocol,
            CLIENTS,
            admit,
            connection_sender,
            stop.clone(),
        ));

        tasks.spawn(Arc::clone(&etcd).select_members());
        let service = ProxyService::new(rules, members, Arc::clone(&etcd));
        let watching_users = service.watching_users.clone();
        let grpc_server = tonic::transport::Server::builder()
            .max_concurrent_streams(MAX_STREAMS)
            .http2_keepalive_interval(Some(ping_interval))
            .http2_keepalive_timeout(Some(ping_timeout))
            .add_service(pb::kv_server::KvServer::new(service.clone()))
            .add_service(pb::watch_server::WatchServer::new(service.clone()))
            .add_service(pb::lease_server::LeaseServer::new(service.clone()))
            .add_service(pb::cluster_server::ClusterServer::new(service))
            .serve_with_incoming(ReceiverStream::new(accepted_connections));
        tasks.spawn(async {
            if let Err(error) = grpc_server.await {
                warn!(%error, "the etcd proxy has stopped");
            }
        });

        Ok(Self {
            address,
            etcd,
            watching_users,
            handover,
            _tasks: tasks,
            _stop: stop.drop_guard(),
        })
    }

    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The users that have an open watch stream at this proxy.
    pub const fn watching_users(&self) -> &WatchingUsers {
        &self.watching_users
    }

    pub const fn handover(&self) -> &Handover {
        &self.handover
    }

    /// The latest revision that etcd has reported.
    pub fn revision(&self) -> i64 {
        self.etcd.header().revision
    }

    pub fn health(&self) -> watch::Receiver<Health> {
        self.etcd.health()
    }
}
