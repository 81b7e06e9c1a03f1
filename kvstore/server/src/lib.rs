//! The store's server: etcd's API over a replicated, durable store.
//!
//! Modules use only modules below them:
//!
//! ```text
//! server                       starts and stops everything
//! http ─ connection            what a port serves: gRPC, health, metrics, the API in JSON
//! grpc                         etcd's services
//! access · compaction          permissions of users · automatic compaction
//! engine                       Raft, members, snapshots, backups
//! accept                       listening sockets and TLS handshakes, of clients and members
//! tls · transport · wal        certificates · TCP and Unix sockets · log files
//! tls_settings · listen · …    settings and small helpers
//! ```

mod accept;
pub mod access;
pub mod auth_token;
mod buffer_limit;
mod compaction;
mod connection;
pub mod engine;
mod etcd_version;
mod fair_semaphore;
pub mod grpc;
mod handover;
mod http;
mod leader;
mod listen;
mod open_files;
pub mod planted;
pub mod platform;
mod server;
mod tls;
mod tls_settings;
mod transport;
pub mod wal;
mod watched_selections;
mod watching_users;

pub use access::{Access, AccessRules, AuthOptions, Grant, Grants, KeyFingerprint};
pub use auth_token::{AuthToken, AuthTokenError};
pub use compaction::CompactionMode;
pub use engine::backup;
pub use etcd_version::ETCD_VERSION;
pub use grpc::ServiceSettings;
pub use grpc::proxy::{EtcdOptions, Health as EtcdHealth, ProxyMembers};
pub use handover::{Handover, TRANSIT_PROTOCOL, TUNNEL_PROTOCOL, TunnelClient, TunnelConnection};
pub use http::{NameList, WebPages};
pub use listen::{InvalidListenUrl, ListenAddress, ListenUrl};
pub use open_files::raise_open_files;
pub use server::{Proxy, ProxyOptions, Server, ServerOptions, StartError};
pub use tls::TlsError;
pub use tls_settings::{
    AllowedNames, ClientCertificates, InvalidTlsSetting, PeerTls, ServerTls, TlsFiles, TlsVersion,
    TlsVersions, cipher_suites, parse_cipher_suites,
};
pub use transport::enable_keepalive;
pub use watched_selections::{NewSelections, WatchedSelections};
pub use watching_users::WatchingUsers;
