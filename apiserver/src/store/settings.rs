//! The store's command-line flags, and the validated settings that are derived from them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use landbridge_kvstore_server::{EtcdOptions, TlsFiles};
use landbridge_objects::addresses::url_host;

use super::replicas::Replicas;

pub const DEFAULT_DATA_DIR: &str = "/var/lib/landbridge/apiserver";

/// The flags for the store and its replicas.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Store")]
pub struct StoreArgs {
    /// Directory for the store's data, the cluster's CA and its keys
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    /// Size at which the embedded store refuses writes, in MiB
    ///
    /// The store is kept in memory. It needs about 0.4 KB for each pod IP in connected clusters. Give
    /// all replicas the same value.
    #[arg(long, value_name = "MIB", default_value_t = 2048, value_parser = clap::value_parser!(u32).range(64..))]
    pub store_size: u32,

    /// Address where the store listens
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:2379")]
    pub listen: SocketAddr,

    /// URL where agents and other clusters reach the store (repeatable, or separated by commas)
    ///
    /// Required for a single apiserver. With --replicas, defaults to this replica's host and the
    /// --listen port.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "placement"
    )]
    pub advertise: Vec<String>,

    /// URL where other clusters reach the store through NAT, such as a forwarded port (repeatable, or separated by commas)
    ///
    /// Other clusters use this URL instead of --advertise, and instead of the addresses of the
    /// store's Kubernetes Service.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub public_url: Vec<String>,

    /// All replicas of the apiserver with their URLs for Raft, such as a1=https://10.0.0.1:2380 (repeatable, or
    /// separated by commas)
    ///
    /// Three replicas tolerate one failure. All replicas need the same list, and the first replica
    /// bootstraps the cluster. With --manifests, copy `ca.crt` and `ca.key` from `pki/` in its data
    /// directory to the other replicas before they first start.
    #[arg(
        long,
        value_name = "NAME=URL",
        value_delimiter = ',',
        requires = "name",
        group = "placement"
    )]
    pub replicas: Vec<String>,

    /// Node IP, if Kubernetes schedules the replicas. They discover each other through the
    /// Kubernetes API
    ///
    /// Raft uses the --listen port plus one. If half of the nodes that run a replica are deleted,
    /// the store is rebuilt from its backups.
    #[arg(
        long,
        value_name = "IP",
        requires = "name",
        conflicts_with = "manifests",
        group = "placement"
    )]
    pub node_address: Option<IpAddr>,

    /// Name of this replica in --replicas, or its node name
    #[arg(long, value_name = "NAME", requires = "placement")]
    pub name: Option<String>,

    /// Continue as a single replica, after a permanent loss of quorum
    ///
    /// Writes that this replica has missed are lost. If it has no data either, it uses its backup. Start the others
    /// with an empty `store/` afterwards, and omit this flag from then on.
    #[arg(long, requires = "replicas")]
    pub force_new_cluster: bool,

    #[command(flatten)]
    etcd: EtcdArgs,
}

/// The validated settings of the store.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    pub data_dir: PathBuf,
    /// The size at which the embedded store refuses writes.
    pub quota_bytes: i64,
    pub listen: SocketAddr,
    /// The URLs that the store advertises to its clients, in the form `https://<host>:<port>`.
    pub advertise: Vec<String>,
    /// The store URLs for other clusters, if they differ from the URLs that agents use.
    pub public_urls: Vec<String>,
    /// The list of apiserver replicas, or `None` if this is the only replica.
    pub replicas: Option<Replicas>,
    /// Whether Kubernetes schedules the replicas. If so, `replicas` lists only this replica until
    /// the other replicas are discovered at startup.
    pub is_placed: bool,
    /// The settings of the external etcd, or `None` if the store is embedded.
    pub etcd: Option<EtcdOptions>,
    /// Whether to remove the other replicas from the Raft cluster and continue as a single replica.
    pub force_new_cluster: bool,
}

impl StoreSettings {
    /// Validates the store's flags, and fills in the replica list and the advertised URL where the
    /// flags leave them out.
    pub(crate) fn new(mut args: StoreArgs) -> anyhow::Result<Self> {
        // If Kubernetes schedules the replicas, the replica list starts with only this replica.
        if let Some((address, name)) = args.node_address.zip(args.name.as_ref()) {
            let raft_port = args
                .listen
                .port()
                .checked_add(1)
                .context("--listen: Raft needs the next port")?;
            args.replicas = vec![format!(
                "{name}=https://{}",
                SocketAddr::new(address, raft_port)
            )];
        }
        let replicas = Replicas::parse(&args.replicas, args.name.as_deref())?;

        let default_url = replicas
            .as_ref()
            .map(|replicas| replicas.own().url_with_port(args.listen.port()));
        let advertise = if args.advertise.is_empty() {
            default_url.into_iter().collect()
        } else {
            args.advertise
        };
        check_store_urls(&advertise, &args.public_url)?;

        Ok(Self {
            data_dir: args.data_dir,
            quota_bytes: i64::from(args.store_size) << 20,
            listen: args.listen,
            advertise,
            public_urls: args.public_url,
            replicas,
            is_placed: args.node_address.is_some(),
            etcd: args.etcd.options()?,
            force_new_cluster: args.force_new_cluster,
        })
    }

    pub fn has_other_replicas(&self) -> bool {
        self.is_placed
            || self
                .replicas
                .as_ref()
                .is_some_and(|replicas| replicas.others().next().is_some())
    }

    /// Returns the ports at which agents, other replicas and connected clusters reach the store.
    pub(crate) fn ports(&self) -> BTreeSet<u16> {
        let replicas = self
            .replicas
            .iter()
            .flat_map(|replicas| replicas.others().chain([replicas.own()]));
        let urls = self
            .advertise
            .iter()
            .chain(replicas.map(|replica| &replica.url));

        urls.filter_map(|url| url.rsplit_once(':')?.1.parse().ok())
            .chain([self.listen.port()])
            .collect()
    }

    /// Returns the host names and IP addresses for which the store's certificate must be valid.
    pub fn hosts(&self) -> Vec<String> {
        let raft_url = self.replicas.as_ref().map(|replicas| &replicas.own().url);
        let urls = self.advertise.iter().chain(raft_url);
        let hosts = urls.filter_map(|url| url_host(url)).map(str::to_owned);
        hosts.chain([self.listen.ip().to_string()]).collect()
    }
}

/// Checks that the store advertises at least one URL, and that all of its URLs are valid.
fn check_store_urls(advertise: &[String], public_urls: &[String]) -> anyhow::Result<()> {
    ensure!(
        !advertise.is_empty(),
        "--advertise: missing URL, use https://<host>:<port>"
    );

    for (flag, urls) in [("--advertise", advertise), ("--public-url", public_urls)] {
        for url in urls {
            ensure!(
                url_host(url).is_some(),
                "{flag}: invalid URL {url:?}, use https://<host>:<port>"
            );
        }
    }
    Ok(())
}

/// Flags for an external etcd.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "External etcd")]
#[expect(clippy::struct_field_names, reason = "they are the names of the flags")]
struct EtcdArgs {
    /// Endpoints of an external etcd to use instead of the embedded store, separated by commas
    ///
    /// Agents and connected clusters still connect to the apiservers, which check their permissions.
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        conflicts_with = "force_new_cluster"
    )]
    kvstore_endpoints: Vec<String>,
    /// CA certificate that verifies the external etcd
    #[arg(long, value_name = "FILE", requires = "kvstore_endpoints")]
    kvstore_ca: Option<PathBuf>,
    /// Client certificate for the external etcd. Its user needs read and write access to the
    /// cilium/ and landbridge/ prefixes
    #[arg(long, value_name = "FILE", requires = "kvstore_endpoints")]
    kvstore_cert: Option<PathBuf>,
    /// Private key for --kvstore-cert
    #[arg(long, value_name = "FILE", requires = "kvstore_endpoints")]
    kvstore_key: Option<PathBuf>,
}

impl EtcdArgs {
    /// Validates the flags for an external etcd. Returns `None` if no etcd is configured.
    fn options(self) -> anyhow::Result<Option<EtcdOptions>> {
        let endpoints = self.kvstore_endpoints;
        if endpoints.is_empty() {
            return Ok(None);
        }
        for url in &endpoints {
            ensure!(
                url_host(url).is_some(),
                "--kvstore-endpoints: invalid URL {url:?}, use https://<host>:<port>"
            );
        }

        let files = self.kvstore_ca.zip(self.kvstore_cert).zip(self.kvstore_key);
        let ((ca, certificate), key) = files.context(
            "--kvstore-endpoints: etcd needs mutual TLS; add --kvstore-ca, --kvstore-cert and --kvstore-key",
        )?;
        Ok(Some(EtcdOptions {
            endpoints,
            tls: TlsFiles {
                ca,
                certificate,
                key,
            },
        }))
    }
}
