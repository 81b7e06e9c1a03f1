//! `clusterctl bpf`: lists the BPF maps of a node in plain terms.

use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use landbridge_api::maps::maps_client::MapsClient;
use landbridge_api::maps::{
    Address, Backend, Connection, ListRequest, ListResponse, Map, NamedAddress, PodPolicy, Rule,
    Service,
};
use landbridge_output::{Format, Listing, Tone, eprintln, escaped, print_paged};
use serde_json::json;

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::commands::why::{Name, Target};
use crate::runtime;
use crate::terminal::completion::clusters;

/// Inspect the BPF maps of a node
///
/// These commands show the node's current datapath state. To diagnose a single connection, use
/// `why`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Bpf {
    #[command(subcommand)]
    map: MapCommand,
}

const EXAMPLES: &str = "\
Examples:
  # List the backends available to new connections on node a1 of cluster a
  clusterctl bpf services list a/a1
  clusterctl bpf services list a/a1 shop/cart

  # List the policy rules for a pod
  clusterctl bpf policy list a/shop/db-1

  # Look up the owner of an IP address
  clusterctl bpf ipcache list a/a1 10.2.1.7

  # List a pod's connections
  clusterctl bpf connections list a/shop/web-1

  # List the IP addresses that a pod has resolved and may connect to
  clusterctl bpf names list a/shop/web-1";

#[derive(Debug, Subcommand)]
enum MapCommand {
    /// Services and their backends
    #[command(subcommand)]
    Services(Action),
    /// Rules that allow or deny pod traffic
    #[command(subcommand)]
    Policy(Action),
    /// Addresses, with their pods, identities and nodes
    #[command(subcommand)]
    Ipcache(Action),
    /// Connections that policies have allowed
    #[command(subcommand)]
    Connections(Action),
    /// IP addresses resolved by pods with DNS policies
    #[command(subcommand)]
    Names(Action),
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the entries
    List(List),
}

#[derive(Args, Debug)]
struct List {
    /// Node to query, or a pod to show only that pod's entries on its node
    #[arg(value_name = "CLUSTER/NODE|CLUSTER/NAMESPACE/POD", add = clusters())]
    place: String,
    /// Only show entries for this IP address, CIDR, pod or service
    #[arg(value_name = "ADDRESS|NAMESPACE/NAME")]
    about: Option<String>,
    /// Maximum number of entries, up to 10000
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    contexts: Contexts,
}

impl Bpf {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let (map, Action::List(list)) = match &self.map {
            MapCommand::Services(action) => (Map::Services, action),
            MapCommand::Policy(action) => (Map::Policy, action),
            MapCommand::Ipcache(action) => (Map::Ipcache, action),
            MapCommand::Names(action) => (Map::Names, action),
            MapCommand::Connections(action) => (Map::Connections, action),
        };
        list.run(map)
    }
}

impl List {
    /// Builds the request for a BPF map from the command line. Returns the name of the cluster to
    /// query, and the request.
    fn request(&self, map: Map) -> anyhow::Result<(String, ListRequest)> {
        let is_cluster = |name: &str| self.contexts.find(name).is_ok();
        let (context, node, pod) = match Target::parse(&self.place, is_cluster)?.name {
            Name::Node { cluster, node } => (cluster, node, String::new()),
            Name::Object {
                cluster: Some(cluster),
                name,
            } => (cluster, String::new(), name),
            _ => bail!("{}: use CLUSTER/NODE or CLUSTER/NAMESPACE/POD", self.place),
        };
        if !pod.is_empty() && self.about.is_some() {
            bail!("specify either a pod, or a node with an optional filter");
        }

        let about = self.about.clone().unwrap_or_default();
        let request = ListRequest {
            node,
            map: map.into(),
            pod,
            about,
            limit: self.limit,
        };
        Ok((context, request))
    }

    /// Fetches the entries of a BPF map from a node, and prints them.
    fn run(&self, map: Map) -> anyhow::Result<ExitCode> {
        let (cluster_name, request) = self.request(map)?;
        let response = runtime()?.block_on(async {
            let cluster = Cluster::open(self.contexts.find(&cluster_name)?).await?;
            fetch(&cluster, request).await
        })?;

        let list = listing(map, &response)?;
        let extra_fields = [
            ("node", json!(response.node)),
            ("omitted", json!(response.omitted)),
        ];
        print_paged(&list.render(self.output, &extra_fields)?)?;

        if self.output.is_for_people() {
            if list.is_empty() {
                eprintln!("no entries found on node {}", escaped(&response.node));
            }
            if response.omitted > 0 {
                eprintln!(
                    "and {} more: use --limit, or name an address, a pod or a service",
                    response.omitted
                );
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn fetch(cluster: &Cluster, request: ListRequest) -> anyhow::Result<ListResponse> {
    let mut maps = MapsClient::new(cluster.channel.clone()).max_decoding_message_size(usize::MAX);
    Ok(maps
        .list(request)
        .await
        .map_err(|status| cluster.error(&status))?
        .into_inner())
}

/// Renders up to 5,000 entries of a node's BPF map as a wide table.
pub(crate) async fn table(cluster: &Cluster, node: &str, map: Map) -> anyhow::Result<String> {
    let request = ListRequest {
        node: node.to_owned(),
        map: map.into(),
        limit: 5000,
        ..ListRequest::default()
    };
    let response = fetch(cluster, request).await?;
    Ok(format!(
        "{}\n{} entries left out\n",
        listing(map, &response)?.render(Format::Wide, &[])?,
        response.omitted
    ))
}

fn listing(map: Map, response: &ListResponse) -> anyhow::Result<Listing> {
    match map {
        Map::Services => services(&response.services),
        Map::Policy => policies(&response.policies),
        Map::Ipcache => addresses(&response.addresses),
        Map::Names => names(&response.names),
        Map::Connections => connections(&response.connections),
    }
}

/// The maximum number of backends listed in one table row.
const MAX_BACKENDS: usize = 4;

/// Builds the listing of the service map, with one row per service address and port.
fn services(services: &[Service]) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "ServiceMap",
        &["SERVICE", "ADDRESS", "BACKENDS"],
        &["CLIENTS", "SELECTION", "SESSION AFFINITY"],
    );
    for service in services {
        let Service {
            name,
            address,
            port,
            protocol,
            external,
            backends,
            affinity_seconds,
            algorithm,
        } = service;
        let address = match address.as_str() {
            "" => format!("node port {port}/{protocol}"),
            address if address.contains(':') => format!("[{address}]:{port}/{protocol}"),
            address => format!("{address}:{port}/{protocol}"),
        };

        let clients = if *external {
            "outside of the mesh"
        } else {
            "pods and nodes"
        };
        let affinity = if *affinity_seconds == 0 {
            "-".to_owned()
        } else {
            format!("{affinity_seconds} s")
        };

        let cells = vec![
            dash(name),
            escaped(&address),
            backend_cell(backends),
            clients.to_owned(),
            escaped(algorithm),
            affinity,
        ];
        list.push(escaped(&format!("{name} {address}")), service, cells)?;
    }
    Ok(list)
}

/// Formats backends as in `a/shop/cart-1:8080, b/shop/cart-1:8080`. If the weights differ, each
/// backend is followed by its share of the connections.
fn backend_cell(backends: &[Backend]) -> String {
    if backends.is_empty() {
        return Tone::Bad.paint("none, connections are refused");
    }

    let has_weights = backends
        .iter()
        .any(|backend| backend.weight != backends[0].weight);
    let total_weight: u64 = backends
        .iter()
        .map(|backend| u64::from(backend.weight))
        .sum();

    let mut texts = Vec::new();
    for backend in backends.iter().take(MAX_BACKENDS) {
        let name = escaped(if backend.name.is_empty() {
            &backend.address
        } else {
            &backend.name
        });
        let port = backend.port;
        if has_weights {
            let percent = u64::from(backend.weight) * 100 / total_weight.max(1);
            texts.push(format!("{name}:{port} {percent} %"));
        } else {
            texts.push(format!("{name}:{port}"));
        }
    }
    if backends.len() > MAX_BACKENDS {
        texts.push(format!("and {} more", backends.len() - MAX_BACKENDS));
    }
    texts.join(", ")
}

/// Builds the listing of the policy map, with one item per pod and direction.
fn policies(policies: &[PodPolicy]) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "PolicyMap",
        &["POD", "DIRECTION", "VERDICT", "OTHER SIDE", "PORTS"],
        &["IDENTITY OR CLUSTER ID"],
    );
    for policy in policies {
        let name = escaped(&format!("{} {}", policy.pod, policy.direction));
        list.push_rows(name, policy, policy_rows(policy))?;
    }
    Ok(list)
}

/// Returns one table row per rule of a pod's policy, and a final row for unmatched traffic.
fn policy_rows(policy: &PodPolicy) -> Vec<Vec<String>> {
    let row = |verdict: String, peer: &str, ports: &str, id: String| {
        vec![
            escaped(&policy.pod),
            escaped(&policy.direction),
            verdict,
            escaped(peer),
            escaped(ports),
            id,
        ]
    };

    let mut rows = Vec::new();
    for Rule {
        verdict,
        peer,
        peer_id,
        ports,
    } in &policy.rules
    {
        let id = if *peer_id == 0 {
            "-".to_owned()
        } else {
            peer_id.to_string()
        };
        rows.push(row(paint_verdict(verdict), peer, ports, id));
    }

    let (default_verdict, remaining_peers) = if !policy.enforced {
        (
            paint_verdict("allow"),
            "everyone, because there is no policy",
        )
    } else if policy.audit {
        ("report".to_owned(), "everyone else (audit mode)")
    } else {
        (paint_verdict("deny"), "everyone else")
    };
    rows.push(row(default_verdict, remaining_peers, "all", "-".to_owned()));
    rows
}

fn paint_verdict(verdict: &str) -> String {
    if verdict == "deny" {
        Tone::Bad.paint("deny")
    } else {
        Tone::Good.paint(escaped(verdict))
    }
}

fn addresses(addresses: &[Address]) -> anyhow::Result<Listing> {
    let columns = &["ADDRESS", "NAME", "IDENTITY", "THROUGH TUNNEL TO"];
    let mut list = Listing::new("IpcacheMap", columns, &["LABELS"]);
    for entry in addresses {
        let Address {
            address,
            identity,
            labels,
            name,
            tunnel_endpoint,
        } = entry;
        let cells = vec![
            escaped(address),
            dash(name),
            identity.to_string(),
            dash(tunnel_endpoint),
            dash(labels),
        ];
        list.push(escaped(address), entry, cells)?;
    }
    Ok(list)
}

/// Builds the listing of the connection tracking table, with one row per connection.
fn connections(connections: &[Connection]) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "ConnectionMap",
        &["FROM", "TO", "PROTOCOL", "DIRECTION", "STATE", "EXPIRES IN"],
        &["SOURCE", "DESTINATION"],
    );
    for connection in connections {
        let Connection {
            source,
            source_name,
            destination,
            destination_name,
            protocol,
            direction,
            state,
            ..
        } = connection;
        let cells = vec![
            endpoint_cell(source, source_name),
            endpoint_cell(destination, destination_name),
            escaped(protocol),
            escaped(direction),
            escaped(state),
            format!("{} s", connection.expires_seconds),
            escaped(source),
            escaped(destination),
        ];
        list.push(
            escaped(&format!("{source}-{destination}")),
            connection,
            cells,
        )?;
    }
    Ok(list)
}

fn names(addresses: &[NamedAddress]) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "NameMap",
        &["POD", "NAMES", "ADDRESS", "ALLOWED BY", "EXPIRES IN"],
        &[],
    );
    for entry in addresses {
        let NamedAddress {
            pod,
            address,
            names,
            selectors,
            expires_seconds,
        } = entry;
        let cells = vec![
            dash(pod),
            dash(&names.join(", ")),
            dash(address),
            dash(&selectors.join(", ")),
            format!("{expires_seconds} s"),
        ];
        list.push(escaped(&format!("{pod} {address}")), entry, cells)?;
    }
    Ok(list)
}

/// Formats one end of a connection as `NAME:PORT`, or as its address if it has no name.
fn endpoint_cell(address: &str, name: &str) -> String {
    match address.rsplit_once(':') {
        Some((_, port)) if !name.is_empty() => escaped(&format!("{name}:{port}")),
        _ => escaped(address),
    }
}

/// Escapes `text` for a table cell, and shows an empty value as `-`.
fn dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        escaped(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_have_shares_only_if_they_differ() {
        let backend = |name: &str, weight| Backend {
            address: "10.1.0.5".to_owned(),
            port: 80,
            name: name.to_owned(),
            weight,
        };
        assert_eq!(
            backend_cell(&[backend("a/s/x", 1), backend("", 1)]),
            "a/s/x:80, 10.1.0.5:80"
        );
        assert_eq!(
            backend_cell(&[backend("x", 9), backend("y", 1)]),
            "x:80 90 %, y:80 10 %"
        );
        assert!(backend_cell(&vec![backend("x", 1); 9]).ends_with("and 5 more"));
    }
}
