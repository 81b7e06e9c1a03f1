//! The authoritative name server with which external clients find a healthy cluster.
//!
//! ```text
//! store, state of peers ─► follower ─┬─ Zone ─► server ◄─► resolvers
//!                                    └─ this cluster's names ─► store ─► peers
//! ```
//!
//! - Every replica answers from its own memory, so it keeps answering without a quorum.
//! - The server has its own thread with a low priority, and shares nothing with the other parts but
//!   the latest zone. A flood therefore gets only the CPU time that the store leaves.
//! - The decisions and the messages are in the crate `landbridge-dns`.

mod follower;
mod server;
mod udp;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use landbridge_daemon::Tasks;
use landbridge_dns::{NameServer, Owner, Zone, ZoneSettings};
use landbridge_kvstore_schema::HostName;
use tokio::sync::watch;

use self::follower::Follower;
use self::server::{QueryCounts, Sockets};
use crate::cluster::{ClusterContext, PublisherRole};
use crate::peers::PeerStates;
use crate::store::users::Admission;

/// The flags for the DNS zone.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "DNS for external clients")]
#[expect(
    clippy::struct_field_names,
    clippy::doc_markdown,
    reason = "they are flags and their help texts"
)]
pub struct DnsArgs {
    /// Zone that is delegated to the clusters, such as mesh.example.com [default: no DNS server]
    #[arg(long, value_name = "NAME")]
    dns_zone: Option<HostName>,

    /// Name servers of the zone, as in the delegation (repeatable, or separated by commas)
    ///
    /// A name inside the zone needs its addresses, as in ns1.mesh.example.com=192.0.2.53+2001:db8::53.
    #[arg(
        long,
        value_name = "NAME[=ADDRESSES]",
        value_delimiter = ',',
        requires = "dns_zone"
    )]
    dns_name_server: Vec<NameServer>,

    /// Owner of a name or a wildcard, such as www.mesh.example.com=shop@a+b (repeatable, or separated
    /// by commas)
    ///
    /// Only this namespace in these clusters can serve the name. A name without an owner is not answered.
    #[arg(
        long,
        value_name = "NAME=NAMESPACE@CLUSTERS",
        value_delimiter = ',',
        requires = "dns_zone"
    )]
    dns_owner: Vec<Owner>,

    /// Time for which resolvers may cache an answer
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    dns_ttl: u32,

    /// Listen address of the DNS server, for UDP and TCP
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:8053")]
    dns_listen: SocketAddr,
}

/// The validated settings of the name server.
#[derive(Clone, Debug)]
pub(crate) struct DnsSettings {
    zone: Arc<ZoneSettings>,
    listen: SocketAddr,
}

/// What the status and the metrics read.
#[derive(Clone, Debug)]
pub struct DnsState {
    /// `None` in a cluster without a zone, and until the store has been read.
    pub(crate) zone: watch::Receiver<Option<Arc<Zone>>>,
    pub(crate) queries: Option<Arc<QueryCounts>>,
}

impl DnsState {
    pub(crate) fn problems(&self) -> Vec<String> {
        let zone = self.zone.borrow();
        zone.as_ref().map_or_default(|zone| zone.problems.clone())
    }
}

/// Returns the state of a cluster without a zone.
impl Default for DnsState {
    fn default() -> Self {
        Self {
            zone: watch::channel(None).1,
            queries: None,
        }
    }
}

impl DnsArgs {
    /// Returns `None` if the cluster has no zone.
    pub(crate) fn validate(self) -> anyhow::Result<Option<DnsSettings>> {
        let Some(apex) = self.dns_zone else {
            return Ok(None);
        };

        let zone = ZoneSettings::new(apex, self.dns_name_server, self.dns_owner, self.dns_ttl);
        Ok(Some(DnsSettings {
            zone: Arc::new(zone.map_err(anyhow::Error::msg).context("--dns-zone")?),
            listen: self.dns_listen,
        }))
    }
}

impl DnsSettings {
    /// Checks that the server will be able to listen.
    pub(crate) fn check_address(&self) -> anyhow::Result<()> {
        Sockets::bind(self.listen).map(drop)
    }
}

/// Starts the name server, if the cluster has one. `admission` says when the store is complete.
pub(crate) fn start(
    cluster: &ClusterContext<'_>,
    settings: Option<&DnsSettings>,
    role: &PublisherRole,
    peer_states: PeerStates,
    admission: watch::Receiver<Admission>,
    tasks: &mut Tasks,
) -> DnsState {
    let Some(settings) = settings else {
        let withdrawal = follower::withdraw_names(role.store.clone(), role.is_publisher.clone());
        tasks.spawn_cancellable("withdrawal of DNS names", withdrawal);
        return DnsState::default();
    };

    let (zone_sender, zone) = watch::channel(None);
    let follower = Follower {
        cluster: cluster.settings.cluster().clone(),
        settings: Arc::clone(&settings.zone),
        members: cluster.store.members(),
        peers: cluster.records.peers.clone(),
        store: cluster.store.client().clone(),
        publishers_store: role.store.clone(),
        is_publisher: role.is_publisher.clone(),
        peer_states,
        zone: zone_sender,
    };
    tasks.spawn_cancellable("DNS zone", follower.run(admission));

    let queries = Arc::new(QueryCounts::default());
    let serving = server::run(
        settings.listen,
        zone.clone(),
        Arc::clone(&queries),
        tasks.stop_token(),
    );
    tasks.spawn("DNS server", serving);

    DnsState {
        zone,
        queries: Some(queries),
    }
}
