//! The control protocol between agent and proxy: files and Unix sockets in a root-only directory.
//!
//! A request is one byte on a new connection, optionally followed by a JSON body. The agent and the
//! proxy may run different versions.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landbridge_agent_mesh::ProxyRules;
use landbridge_daemon::fd_passing::{self, MAX_FDS};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The name of the network interface in the proxy's network namespace.
pub const INTERFACE: &str = "eth0";
/// How long a process waits for the other end of a control socket.
pub const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BODY_BYTES: u64 = 256 << 20;

/// The directory with the files and Unix sockets through which the agent and the proxy communicate.
#[derive(Clone, Debug)]
pub struct Folder(pub PathBuf);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Request {
    /// Asks for the network namespace, BPF maps and sockets that a new proxy needs (a
    /// [`Handover`]). Both the running proxy and the agent answer this request.
    Handover = b'H',
    /// Asks for the [events](crate::events::Events) that the proxy has recorded since it was last
    /// asked.
    Events = b'E',
    /// Asks for all [addresses](crate::dns::LearnedAddress) that pods have received in DNS answers.
    Names = b'N',
    /// Asks for the [success and error counts](crate::results::ResultCounts) of the requests that
    /// the proxy has load balanced since it was last asked.
    Results = b'R',
    /// Tells the proxy [how many requests](crate::results::Allowance) it may still send to each
    /// backend that outlier detection has ejected. There is no reply.
    Allowances = b'A',
    /// Asks for the [quotas](crate::quotas::ExhaustedQuota) of pods, Gateways and namespaces that
    /// have recently made the proxy refuse a connection or a request.
    ExhaustedQuotas = b'Q',
    /// Asks the proxy to read its services now. It closes the connection when it has applied them.
    Reload = b'L',
}

/// The policy rules and options that the agent passes to the proxy in the file [`Folder::rules`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    pub rules: Arc<ProxyRules>,
    /// Whether the BPF maps already enforce this version of the policy rules. Only then may the
    /// proxy leave enforcement to the datapath for a connection whose L7 or mTLS rules were
    /// removed.
    pub are_in_maps: bool,
    /// The IPs of all pods on this node, each with the pod's interface index, which distinguishes
    /// it from earlier pods with the same IP. The proxy closes the connections of a pod that leaves
    /// this list. Older agents do not write the list.
    pub pod_interfaces: Option<BTreeMap<IpAddr, u32>>,
    #[serde(flatten)]
    pub options: Options,
}

/// The workload certificates by numeric identity, as stored in the file [`Folder::certificates`].
pub type Svids = BTreeMap<u32, Svid>;

/// The certificate of a workload and its private key, both in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Svid {
    pub certificate: String,
    pub key: String,
}

/// The command-line options of the agent that configure the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Options {
    pub dns_denial: DnsDenial,
    /// Whether flow logs include the query strings of URLs.
    pub shows_queries: bool,
    /// The lower-case names of the HTTP headers whose values appear in flow logs.
    pub shown_headers: Vec<String>,
}

/// The response code for a query that no rule allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "camelCase")]
pub enum DnsDenial {
    /// Respond that the name does not exist. All resolvers continue with the next search domain
    #[default]
    Nxdomain,
    /// Refuse the query, as Cilium does by default. musl and c-ares give up at the first denied
    /// search domain
    Refused,
}

/// The file descriptors that the agent or a running proxy passes to a new proxy process.
#[derive(Debug)]
pub struct Handover {
    pub sender: Sender,
    /// The network namespace of the proxy.
    pub namespace: OwnedFd,
    /// The `PROXY` BPF map, which the proxy updates regularly to show the datapath that it is
    /// alive.
    pub proxy_map: OwnedFd,
    /// The `NAMED_ADDRESSES` map, to which the proxy adds the addresses that DNS rules allow.
    pub addresses_map: OwnedFd,
    /// The proxy's listening sockets: one for TCP, the sockets for each UDP port, and one that
    /// receives packets, such as SYNs, that may not continue until the proxy releases them.
    pub listeners: Vec<OwnedFd>,
}

/// Describes the agent or proxy process that passes its sockets to a new proxy in a [`Handover`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Sender {
    pub version: String,
    /// Whether Kubernetes or systemd started the process that passes its sockets, and is therefore
    /// responsible for upgrading it.
    pub is_supervised: bool,
    /// Whether the process can release the packets, such as SYNs, that the datapath holds back for
    /// the proxy. An older proxy without this feature would get no connections, so the agent
    /// replaces it immediately.
    pub releases_held_packets: bool,
}

impl Sender {
    /// Returns the version and capabilities of the current process, which a new proxy receives
    /// together with the sockets in a [`Handover`].
    pub fn this_version(is_supervised: bool) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_supervised,
            releases_held_packets: true,
        }
    }
}

impl Folder {
    /// Returns the path of the JSON file with the proxy's policy rules and options ([`Settings`]).
    /// The agent replaces the file before it makes BPF map changes that rely on the new rules.
    pub fn rules(&self) -> PathBuf {
        self.0.join("rules.json")
    }

    /// Returns the path of the JSON file with the [services that the proxy load
    /// balances](landbridge_agent_mesh::BalancedServices). The agent replaces the file after it has
    /// updated the BPF maps.
    pub fn services(&self) -> PathBuf {
        self.0.join("services.json")
    }

    /// Returns the path of the JSON file with the [Gateways, routes and
    /// certificates](landbridge_agent_mesh::Routing), including private keys. The agent replaces
    /// this file before `services.json`.
    pub fn routing(&self) -> PathBuf {
        self.0.join("routing.json")
    }

    /// Returns the path of the JSON file with the workload certificates ([`Svids`]). They may
    /// arrive after the rules that need them.
    pub fn certificates(&self) -> PathBuf {
        self.0.join("certificates.json")
    }

    /// Returns the path of the JSON file that lists the IPs of pods whose security identity has
    /// just changed. The agent replaces the file after it has updated the BPF maps. The list only
    /// tells the proxy which connections to check; the proxy learns the new identities from
    /// packets.
    pub fn relabelled_pods(&self) -> PathBuf {
        self.0.join("relabelled-pods.json")
    }

    /// Returns the path of the file in which a proxy saves learned DNS names for the next proxy
    /// process.
    pub fn names(&self) -> PathBuf {
        self.0.join("names.json")
    }

    pub fn agent_socket(&self) -> PathBuf {
        self.0.join("agent.sock")
    }

    pub fn proxy_socket(&self) -> PathBuf {
        self.0.join("proxy.sock")
    }

    /// Sends a request to the proxy and returns the reply. The caller must apply a timeout.
    ///
    /// # Errors
    /// If the proxy is not running, or its reply cannot be parsed as `T`.
    pub async fn ask<T: DeserializeOwned>(&self, request: Request) -> io::Result<T> {
        let mut stream = tokio::net::UnixStream::connect(self.proxy_socket()).await?;
        stream.write_u8(request as u8).await?;
        read_body(&mut stream).await
    }

    /// Makes the proxy apply the file [`Folder::services`], and blocks for up to `timeout` until it
    /// has done so. Returns false if a running proxy may still use an earlier version of the file.
    ///
    /// An older proxy closes the connection without reading the file, which counts as success.
    pub fn reload_services(&self, timeout: Duration) -> bool {
        let reload = || {
            // A blocking `connect` would wait without a limit if a hanging proxy's backlog is full.
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            socket.set_write_timeout(Some(timeout))?;
            socket.set_read_timeout(Some(timeout))?;
            socket.connect(&SockAddr::unix(self.proxy_socket())?)?;

            (&socket).write_all(&[Request::Reload as u8])?;
            (&socket).read(&mut [0])
        };

        match reload() {
            Ok(_) => true,
            // No proxy is running, and the next one reads the file before it serves any traffic.
            Err(error) => matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ),
        }
    }

    /// Sends the proxy a request with a body. The caller must apply a timeout.
    ///
    /// # Errors
    /// If the proxy is not running.
    pub async fn tell(&self, request: Request, body: &(impl Serialize + Sync)) -> io::Result<()> {
        let mut message = vec![request as u8];
        serde_json::to_writer(&mut message, body)?;
        tokio::net::UnixStream::connect(self.proxy_socket())
            .await?
            .write_all(&message)
            .await
    }
}

/// Returns the name of the interface, in the proxy's network namespace, of the Gateway with the
/// given endpoint ID.
pub fn gateway_interface(endpoint: u16) -> String {
    format!("gateway{endpoint}")
}

/// Reads from a control socket until the sender closes it, and parses the data as JSON.
///
/// # Errors
/// If the connection fails, or the body cannot be parsed as `T`.
pub async fn read_body<T: DeserializeOwned>(stream: &mut tokio::net::UnixStream) -> io::Result<T> {
    let mut body = Vec::new();
    stream.take(MAX_BODY_BYTES).read_to_end(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

impl Request {
    /// Reads the request from a new connection. Returns `None` if no known request arrives in time.
    pub async fn read(stream: &mut tokio::net::UnixStream) -> Option<Self> {
        let byte = tokio::time::timeout(TIMEOUT, stream.read_u8())
            .await
            .ok()?
            .ok()?;
        [
            Self::Handover,
            Self::Events,
            Self::Names,
            Self::Results,
            Self::Allowances,
            Self::ExhaustedQuotas,
            Self::Reload,
        ]
        .into_iter()
        .find(|request| *request as u8 == byte)
    }
}

impl Handover {
    /// Asks the agent or proxy that listens on `socket` for the file descriptors that a new proxy
    /// needs. Blocks for up to [`TIMEOUT`].
    ///
    /// # Errors
    /// If no process replies in time, or the reply is incomplete or invalid.
    pub fn request(socket: &Path) -> io::Result<Self> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&[Request::Handover as u8])?;

        let mut buffer = [0; 1024];
        let message = fd_passing::receive(&stream, &mut buffer)?;

        let mut fds = message.fds.into_iter();
        let mut next_fd = || fds.next().ok_or(io::ErrorKind::UnexpectedEof);
        let namespace = next_fd()?;
        let proxy_map = next_fd()?;
        let addresses_map = next_fd()?;

        Ok(Self {
            sender: serde_json::from_slice(message.payload)?,
            namespace,
            proxy_map,
            addresses_map,
            listeners: fds.collect(),
        })
    }

    /// Sends the network namespace, BPF maps and listening sockets to a new proxy. At most 250
    /// listeners are passed; the new proxy opens the rest.
    ///
    /// # Errors
    /// If the receiving process has closed the connection.
    pub fn send(&self, stream: impl AsFd) -> io::Result<()> {
        let fds = [&self.namespace, &self.proxy_map, &self.addresses_map]
            .into_iter()
            .chain(&self.listeners);
        // One message carries at most `MAX_FDS` descriptors, so any further listeners are left out.
        // The cut never separates the IPv4 and IPv6 sockets of a UDP port.
        let fds: Vec<BorrowedFd<'_>> = fds.map(AsFd::as_fd).take(MAX_FDS).collect();

        fd_passing::send(stream, &serde_json::to_vec(&self.sender)?, &fds)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_reload_fails_only_while_a_running_proxy_has_not_answered() {
        let directory = tempfile::tempdir().unwrap();
        let folder = Folder(directory.path().to_owned());
        assert!(folder.reload_services(TIMEOUT), "no proxy has started");

        let listener = UnixListener::bind(folder.proxy_socket()).unwrap();
        let is_reloaded = folder.reload_services(Duration::from_millis(10));
        assert!(!is_reloaded, "the proxy hangs");

        let proxy = std::thread::spawn(move || {
            for stream in listener.incoming().take(2) {
                let mut request = [0];
                stream.unwrap().read_exact(&mut request).unwrap();
                assert_eq!(request, [Request::Reload as u8]);
            }
        });
        assert!(folder.reload_services(TIMEOUT * 30), "the proxy answers");

        proxy.join().unwrap();
        assert!(folder.reload_services(TIMEOUT), "the proxy has ended");
    }
}
