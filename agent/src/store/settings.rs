//! The flags that tell the agent how to reach the store of its cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landbridge_agent_mesh::PodRecords;
use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::{ClusterName, store_name};

use super::apiservers;
use super::certificate::CertificateSource;
use crate::node::host_and_port;

/// The timeout of one request to the store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct StoreSettings {
    pub(crate) client: ClientOptions,
    /// A file that lists the endpoints of the store. If it is set, `client` has no endpoints.
    pub(crate) apiservers_file: Option<PathBuf>,
    /// Where the agent obtains its client certificate, or `None` if the certificate was issued by
    /// hand or the store has no TLS.
    pub(crate) certificate_source: Option<CertificateSource>,
    pub(super) has_direct_peers: bool,
    pub(crate) pod_records: PodRecords,
}

/// The flags for the connection to the store.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Store")]
pub(crate) struct StoreArgs {
    /// URL of the cluster's store (repeatable, or separated by commas)
    #[arg(
        long,
        alias = "kvstore-endpoints",
        env = "LANDBRIDGE_AGENT_KVSTORE_ENDPOINTS",
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "apiservers_file"
    )]
    kvstore_endpoint: Vec<String>,

    /// File that lists the store URLs, on Kubernetes. The agent watches both the file and the
    /// store's membership
    ///
    /// Use it in place of --kvstore-endpoint and --certificate-url.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "kvstore_endpoint",
        requires_all = ["tls_ca", "token"],
        groups = ["client_certificate", "issuer"]
    )]
    apiservers_file: Option<PathBuf>,

    /// CA certificates (PEM) that verify the store
    #[arg(long, value_name = "FILE", requires = "client_certificate")]
    tls_ca: Option<PathBuf>,

    /// Client certificate (PEM) of the agent, unless it is obtained from --certificate-url
    #[arg(
        long,
        value_name = "FILE",
        requires_all = ["tls_ca", "tls_key"],
        group = "client_certificate"
    )]
    tls_cert: Option<PathBuf>,

    /// Private key (PEM) of the client certificate
    #[arg(long, value_name = "FILE", requires_all = ["tls_ca", "tls_cert"])]
    tls_key: Option<PathBuf>,

    /// URL where an apiserver issues client certificates, on Kubernetes (repeatable, or separated by commas)
    ///
    /// Use this instead of --tls-cert and --tls-key. The server is verified with --tls-ca. The
    /// agent authenticates with --token, and saves the key and certificate in its state directory.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        requires_all = ["tls_ca", "token"],
        groups = ["client_certificate", "issuer"]
    )]
    certificate_url: Vec<String>,

    /// File with the service account token of this pod, for the audience landbridge.io
    #[arg(long, value_name = "FILE", requires = "issuer")]
    token: Option<PathBuf>,

    /// Watch the stores of connected clusters directly, instead of the apiserver's cache. The
    /// apiserver must also run with --direct-peers
    ///
    /// The node then keeps receiving updates from those clusters while the local apiserver is down.
    #[arg(long)]
    direct_peers: bool,

    /// Which pods, identities and services of other clusters the node reads. With --direct-peers, it always reads all
    #[arg(long, value_enum, value_name = "WHICH", default_value_t)]
    pod_records: PodRecordsFlag,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum PodRecordsFlag {
    /// Like `needed` if the other clusters have more than 1,000 nodes, and like `all` otherwise
    #[default]
    Auto,
    /// All of them
    All,
    /// Only those that the node's policies, services and traffic need
    Needed,
}

impl StoreSettings {
    pub(crate) fn new(args: StoreArgs, cluster: &ClusterName, state_dir: &Path) -> Self {
        let tls = args.tls_files(cluster, state_dir);
        let certificate_source =
            args.token
                .zip(tls.clone())
                .map(|(token, files)| CertificateSource {
                    urls: args.certificate_url,
                    token,
                    files,
                });

        let pod_records = match args.pod_records {
            // The stores of other clusters send everything anyway.
            _ if args.direct_peers => PodRecords::All,
            PodRecordsFlag::Auto => PodRecords::Auto,
            PodRecordsFlag::All => PodRecords::All,
            PodRecordsFlag::Needed => PodRecords::Needed,
        };

        Self {
            client: ClientOptions {
                endpoints: args.kvstore_endpoint,
                tls,
                request_timeout: REQUEST_TIMEOUT,
            },
            apiservers_file: args.apiservers_file,
            certificate_source,
            has_direct_peers: args.direct_peers,
            pod_records,
        }
    }

    /// Creates a client for the store, which connects at its first request.
    ///
    /// # Errors
    /// If the file with the endpoints cannot be read, or if an endpoint is invalid.
    pub(crate) fn new_client(&self) -> anyhow::Result<KvClient> {
        let mut options = self.client.clone();
        if let Some(file) = &self.apiservers_file {
            options.endpoints.extend(apiservers::read(file)?);
        }

        Ok(KvClient::new(options)?)
    }

    /// Returns the endpoints of the store that are given by IP address.
    pub(crate) fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.client
            .endpoints
            .iter()
            .filter_map(|url| address_of(url))
            .collect()
    }
}

impl StoreArgs {
    fn tls_files(&self, cluster: &ClusterName, state_dir: &Path) -> Option<TlsFiles> {
        let ca = self.tls_ca.clone()?;

        // The store must prove that it belongs to a cluster of this name. After a rename, an agent
        // with the old name would otherwise see all records of its cluster disappear.
        let server_name = Some(store_name(cluster));

        // An agent with a service account token obtains its own client certificate from an
        // apiserver, and keeps the certificate and key in its state directory.
        if self.token.is_some() {
            return Some(TlsFiles {
                ca,
                certificate: state_dir.join("client.crt"),
                key: state_dir.join("client.key"),
                server_name,
            });
        }

        Some(TlsFiles {
            ca,
            certificate: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            server_name,
        })
    }
}

/// Returns the IP address and port of a URL, or `None` if its host is not an IP address.
fn address_of(url: &str) -> Option<SocketAddr> {
    let (host, port) = host_and_port(url)?;
    // Drop the zone of an address such as `fe80::1%2`, because packets do not carry it.
    let ip = host.split_once('%').map_or(host, |(ip, _)| ip);
    Some(SocketAddr::new(ip.parse().ok()?, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_with_an_ip_address_are_recognized() {
        for (url, expected) in [
            ("https://10.0.0.1:2379/", Some("10.0.0.1:2379")),
            ("https://[fd00::1]:2379", Some("[fd00::1]:2379")),
            ("https://[fe80::1%2]:2379", Some("[fe80::1]:2379")),
            ("https://store:2379", None),
        ] {
            let address = address_of(url).map(|address| address.to_string());
            assert_eq!(address.as_deref(), expected, "{url}");
        }
    }
}
