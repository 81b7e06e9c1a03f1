//! `clusterctl why`: says why a connection fails, and how to repair it.
//!
//! ```text
//! names ─► sender's cluster ─► its node: Depart ─┬─► receiver's cluster ─► its node: Arrive ─┬─► answer
//!                                                └─► …                                       ┘
//! ```
//!
//! This program calls both clusters itself, so that no cluster has to trust another one with its policies.

mod announcements;
mod answer;
mod clusters;
mod print;
mod target;

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_api::admin::NodeStatus;
use landbridge_api::trace::destination::Kind;
use landbridge_api::trace::{DepartRequest, Destination, FindRequest, FindResponse, NextHop, Step};
use landbridge_output::{Format, print_line};
use serde_json::Value;
use tokio::net::lookup_host;
use tonic::Code;

use self::answer::{Answer, NodeStep};
use self::clusters::Clusters;
use self::target::Protocol;
pub(crate) use self::target::{Name, Target};
use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::runtime;
use crate::terminal::reading::SUMMARY;

/// Explain why a connection fails
///
/// Traces a new connection from client to server through policies, service, route, and the BPF maps
/// of both nodes. Reports the first step that fails and how to fix it. No packets are sent to the
/// server.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Why {
    /// Source: CLUSTER/NAMESPACE/POD, CLUSTER/NODE, or an external IP address, for which only
    /// prefilters and the announcement of the service's addresses are checked
    #[arg(value_name = "CLIENT")]
    from: String,
    /// Destination: a pod or service as CLUSTER/NAMESPACE/NAME:PORT, CLUSTER/NODE:PORT, an IP
    /// address, or an external host name
    ///
    /// If you omit the cluster, the service is looked up in the client's cluster, and includes its
    /// backends in all clusters.
    #[arg(value_name = "SERVER[:PORT]")]
    to: String,
    /// Protocol of the connection [default: tcp, or the port's suffix, as in :53/udp]
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Also check a request against HTTP policies: `METHOD /PATH`, or `METHOD http://HOST/PATH`
    ///
    /// Header conditions are assumed to match, as are host conditions if you omit the host. The
    /// output lists these assumptions.
    #[arg(long, value_name = "REQUEST", value_parser = http_request, conflicts_with = "policy")]
    http: Option<String>,
    /// Treat the destination as a pod, even if a service has the same name
    #[arg(long)]
    pod: bool,
    /// Print a policy that allows the connection. Apply it in the cluster that denies it
    #[arg(long)]
    policy: bool,
    /// Output format
    #[arg(short, long, value_parser = Format::without_columns(), default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  # Why does a pod of cluster a not reach the database of cluster b?
  clusterctl why a/shop/web-1 b/shop/db:5432

  # Allow it with a new policy in cluster b
  clusterctl why a/shop/web-1 b/shop/db:5432 --policy | kubectl --context b apply -f -

  # Do the HTTP policies allow a request?
  clusterctl why a/shop/web-1 b/shop/cart:80 --http 'GET /admin'

  # Trace a service, a DNS server over UDP, an external address, and a ping
  clusterctl why a/shop/web-1 shop/cart
  clusterctl why a/shop/web-1 kube-system/kube-dns:53/udp
  clusterctl why a/shop/web-1 192.0.2.1:443
  clusterctl why a/node1 b/node2 --protocol icmp

Exit codes:
  0  the connection is allowed
  1  failure
  3  an obstacle was found
  5  a cluster or node did not respond, so the answer is incomplete";

fn http_request(text: &str) -> Result<String, &'static str> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [_, url] if url.starts_with('/') || url.starts_with("http://") => Ok(text.to_owned()),
        _ => Err("use a method and a path, such as 'GET /admin'"),
    }
}

/// Returns the document that `clusterctl why FROM TO -o json` prints.
pub(crate) async fn explain(from: String, to: String, contexts: Contexts) -> anyhow::Result<Value> {
    let why = Why {
        from,
        to,
        http: None,
        protocol: None,
        pod: false,
        policy: false,
        output: Format::Json,
        contexts,
    };

    let (from, to) = why.targets()?;
    let answer = why
        .trace(&from, &to, &mut Clusters::new(&why.contexts))
        .await?;
    serde_json::to_value(answer).context("cannot write the answer as JSON")
}

impl Why {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (from, to) = self.targets()?;
        let (answer, clusters) = runtime()?.block_on(async {
            let mut clusters = Clusters::new(&self.contexts);
            let answer = self.trace(&from, &to, &mut clusters).await?;
            anyhow::Ok((answer, clusters))
        })?;

        if self.policy {
            print::policy(&answer)?;
            return Ok(ExitCode::SUCCESS);
        }
        match self.output.document(&answer)? {
            Some(document) => print_line(document.trim_end())?,
            None => print::answer(&answer, &clusters)?,
        }
        Ok(answer.exit_code())
    }

    fn targets(&self) -> anyhow::Result<(Target, Target)> {
        let is_cluster = |name: &str| self.contexts.find(name).is_ok();
        let from = Target::parse(&self.from, is_cluster)?;
        let to = Target::parse(&self.to, is_cluster)?;
        if from.port.is_some() {
            bail!(
                "{}: the client has no port, because each connection uses another one",
                self.from
            );
        }
        Ok((from, to))
    }

    /// Traces a connection through the client's node, any Gateway API routes, and the nodes that
    /// would receive it. Returns the steps on each node and the overall verdict.
    async fn trace(
        &self,
        from: &Target,
        to: &Target,
        clusters: &mut Clusters<'_>,
    ) -> anyhow::Result<Answer> {
        let mut request = DepartRequest::default();
        let context = match &from.name {
            Name::Object { cluster, name } => {
                request.pod.clone_from(name);
                match cluster {
                    Some(cluster) => cluster.clone(),
                    None => clusters.only(&self.from)?,
                }
            }
            Name::Node { cluster, node } => {
                request.node.clone_from(node);
                cluster.clone()
            }
            Name::Address(address) => {
                return self.trace_external_client(*address, to, clusters).await;
            }
            Name::Host(_) => {
                bail!(
                    "{}: the client is a pod, CLUSTER/NAMESPACE/POD, a node, CLUSTER/NODE, or an address",
                    self.from
                )
            }
        };

        let client_cluster = clusters.open(&context).await?;
        let protocol = self.protocol.or(to.protocol).unwrap_or(Protocol::Tcp);
        let mut answer = Answer::new(&self.from, &self.to, protocol);
        let destination = self
            .destination(&client_cluster, to, clusters, &mut answer)
            .await?;
        let Some(destination) = destination else {
            return Ok(answer);
        };

        request.port = self.server_port(protocol, to, &destination)?;
        request.destination = Some(destination);
        request.protocol = protocol.number();
        request.http = self.http.clone().unwrap_or_default();

        let Departure { node, next_hops } =
            depart(clusters, &client_cluster, request.clone(), &mut answer).await?;
        if next_hops.iter().any(|hop| hop.gateway.is_empty()) {
            // A route that is attached to the service itself replaces the service's backends with
            // the route's backends, so discard the steps that were traced to the original backends.
            answer.steps.clear();
            answer.ways.clear();
        }

        let hop_request = DepartRequest { node, ..request };
        for next_hop in next_hops {
            let mut hop = self
                .trace_hop(next_hop, &hop_request, protocol, &client_cluster, clusters)
                .await?;
            answer.unknown.append(&mut hop.unknown);
            answer.next_hops.push(hop);
        }

        answer.follow_arrivals(clusters).await;
        answer.add_policy_problems(clusters).await;
        Ok(answer)
    }

    /// Returns the destination port to trace. This is the message type for ICMP, and 0 for a
    /// service whose port the user has omitted.
    fn server_port(
        &self,
        protocol: Protocol,
        to: &Target,
        destination: &Destination,
    ) -> anyhow::Result<u32> {
        match (protocol, to.port) {
            (Protocol::Icmp, _) => Ok(ECHO_REQUEST),
            (_, Some(port)) => Ok(port.into()),
            (_, None) if matches!(destination.kind, Some(Kind::Service(_))) => Ok(0),
            (_, None) => bail!("name the port of the server, such as {}:80", self.to),
        }
    }

    /// Traces the path from a Gateway, or from the client itself, to one backend of a route.
    /// `request` describes the original connection and names the client's node.
    async fn trace_hop(
        &self,
        next_hop: NextHop,
        request: &DepartRequest,
        protocol: Protocol,
        client_cluster: &str,
        clusters: &mut Clusters<'_>,
    ) -> anyhow::Result<Answer> {
        let NextHop {
            step,
            gateway,
            service,
            port,
            http,
        } = next_hop;
        let source = if gateway.is_empty() {
            &self.from
        } else {
            &gateway
        };
        let mut hop = Answer::new(source, &service, protocol);
        if let Some(step) = step {
            let node = format!("{client_cluster}/{}", request.node);
            hop.steps.push(NodeStep { node, step });
        }

        // Continue the trace only if the route forwards to a service. A redirect or an invalid
        // backend leaves nothing to trace.
        if !service.is_empty() {
            let pod = if gateway.is_empty() {
                request.pod.clone()
            } else {
                gateway
            };
            let destination = Some(Destination {
                kind: Some(Kind::Service(service)),
                ..Destination::default()
            });
            let request = DepartRequest {
                pod,
                destination,
                port,
                http,
                ..request.clone()
            };
            depart(clusters, client_cluster, request, &mut hop).await?;
        }

        hop.follow_arrivals(clusters).await;
        Ok(hop)
    }

    /// Asks a node in the server's cluster whether a prefilter (a CIDR deny list) drops an external
    /// client's packets, and checks how a service's addresses are announced. Nothing else is checked,
    /// so the verdict is otherwise unknown.
    async fn trace_external_client(
        &self,
        client: IpAddr,
        to: &Target,
        clusters: &mut Clusters<'_>,
    ) -> anyhow::Result<Answer> {
        let context = match &to.name {
            Name::Object {
                cluster: Some(cluster),
                ..
            }
            | Name::Node { cluster, .. } => cluster.clone(),
            Name::Object { cluster: None, .. } => clusters.only(&self.to)?,
            Name::Address(_) | Name::Host(_) => {
                bail!(
                    "{}: name the server as CLUSTER/NAMESPACE/NAME or CLUSTER/NODE",
                    self.to
                )
            }
        };

        let name = clusters.open(&context).await?;
        let member = clusters
            .member(&name)
            .context("bug: not connected to the server's cluster")?;
        let cluster = &member.cluster;

        let status = cluster.api.clone().get_status(SUMMARY).await;
        let status = status
            .map_err(|status| cluster.error(&status))?
            .into_inner();
        let nodes = &status.nodes;
        let mut steps = prefilter_steps(cluster, nodes, client).await?;
        if let Name::Object { name: service, .. } = &to.name {
            steps.extend(announcements::dns_steps(&status, service));
            steps.extend(announcements::steps(cluster, nodes, client, service, to.port).await?);
        }

        let mut answer = Answer::new(
            &self.from,
            &self.to,
            self.protocol.or(to.protocol).unwrap_or(Protocol::Tcp),
        );
        answer.steps.extend(steps.into_iter().map(|step| NodeStep {
            node: name.clone(),
            step,
        }));
        if !answer.steps.iter().any(NodeStep::is_obstacle) {
            answer.allowed = None;
            answer.unknown.push(format!(
                "no prefilter drops {client}. Nothing else is examined for an external client: clusterctl observe {name} --ip {client}"
            ));
        }
        Ok(answer)
    }

    /// Resolves the destination that the user has named to a pod, service, node or IP address. If
    /// it does not exist or is not running, records that in `answer` and returns `None`.
    async fn destination(
        &self,
        client_cluster: &str,
        to: &Target,
        clusters: &mut Clusters<'_>,
        answer: &mut Answer,
    ) -> anyhow::Result<Option<Destination>> {
        let (context, name) = match &to.name {
            Name::Address(address) => {
                return Ok(Some(destination_in("", Kind::Address(address.to_string()))));
            }
            Name::Host(host) => {
                let kind = Some(Kind::Address(resolve(host, &mut answer.notes).await?));
                return Ok(Some(Destination {
                    cluster: String::new(),
                    kind,
                    host: host.clone(),
                }));
            }
            Name::Node { cluster, node } => {
                let cluster = clusters
                    .open(cluster)
                    .await
                    .unwrap_or_else(|_| cluster.clone());
                return Ok(Some(destination_in(&cluster, Kind::Node(node.clone()))));
            }
            Name::Object { cluster, name } => (cluster, name),
        };

        // The destination name may refer to a pod or a service. With `--pod`, it always refers to a
        // pod.
        let has_pod_flag = self.pod;
        let server_cluster = match context {
            None => Ok(client_cluster.to_owned()),
            Some(context) => clusters.open(context).await,
        };
        let server_cluster = match server_cluster {
            Ok(server_cluster) => server_cluster,
            Err(error) => {
                answer.unknown.push(format!("{error:#}"));
                // The server's cluster is unreachable, so ask the client's cluster, which keeps a
                // copy of the store records of its peers.
                let is_service =
                    !has_pod_flag && find(clusters, client_cluster, name).await?.is_service;
                let kind = if is_service {
                    Kind::Service(name.clone())
                } else {
                    Kind::Pod(name.clone())
                };
                return Ok(Some(destination_in(
                    context.as_deref().unwrap_or_default(),
                    kind,
                )));
            }
        };

        let lookup = find(clusters, &server_cluster, name).await?;
        // If a service and a pod have the same name, the port decides which of the two the user
        // means.
        let is_service_port = to
            .port
            .is_none_or(|port| lookup.service_ports.contains(&port.into()));
        let means_service =
            lookup.is_service && !has_pod_flag && (is_service_port || lookup.pod.is_none());
        if means_service {
            if lookup.pod.is_some() {
                answer.notes.push(format!(
                    "{name} is a service and a pod: use --pod for the pod"
                ));
            }
            // An empty cluster name selects the service's backends in all clusters.
            let backend_cluster = if server_cluster == client_cluster {
                ""
            } else {
                &server_cluster
            };
            return Ok(Some(destination_in(
                backend_cluster,
                Kind::Service(name.clone()),
            )));
        }

        Ok(self.pod_destination(lookup, &server_cluster, name, answer))
    }

    /// Converts a pod lookup to a trace destination. A host-network pod is traced as its node. If
    /// the pod is missing, unscheduled or terminated, records that in `answer` and returns `None`.
    fn pod_destination(
        &self,
        lookup: FindResponse,
        cluster: &str,
        name: &str,
        answer: &mut Answer,
    ) -> Option<Destination> {
        let Some(pod) = lookup.pod else {
            let text = format!(
                "cluster {cluster} has no pod{} {name}",
                if self.pod { "" } else { " or service" }
            );
            answer.steps.push(NodeStep::failed(
                cluster,
                "destination",
                &text,
                "check the name and the namespace",
            ));
            return None;
        };

        if pod.node.is_empty() || pod.problem == "has ended" {
            let text = format!("pod {cluster}/{name} {}", pod.problem);
            answer.steps.push(NodeStep::failed(
                cluster,
                "destination",
                &text,
                "look at the events of the pod",
            ));
            return None;
        }

        if !pod.problem.is_empty() {
            answer.notes.push(format!(
                "pod {cluster}/{name} {}, so services do not use it",
                pod.problem
            ));
        }

        if pod.host_network {
            return Some(destination_in(cluster, Kind::Node(pod.node)));
        }
        Some(destination_in(cluster, Kind::Pod(name.to_owned())))
    }
}

fn destination_in(cluster: &str, kind: Kind) -> Destination {
    Destination {
        cluster: cluster.to_owned(),
        kind: Some(kind),
        host: String::new(),
    }
}

/// Returns the trace steps in which one of a cluster's CIDR deny lists drops packets from the
/// external address `client`.
///
/// A trace cannot start outside the cluster, so this traces a ping in the opposite direction, from
/// any node with a live agent to `client`, and keeps only the steps named `prefilter`.
async fn prefilter_steps(
    cluster: &Cluster,
    nodes: &[NodeStatus],
    client: IpAddr,
) -> anyhow::Result<Vec<Step>> {
    let node = nodes
        .iter()
        .find(|node| node.reporting)
        .context("no node of the server's cluster reports")?;

    let request = DepartRequest {
        node: node.name.clone(),
        destination: Some(destination_in("", Kind::Address(client.to_string()))),
        protocol: Protocol::Icmp.number(),
        port: ECHO_REQUEST,
        ..DepartRequest::default()
    };
    let response = cluster
        .trace()
        .depart(request)
        .await
        .map_err(|status| cluster.error(&status))?
        .into_inner();

    let steps = response.ways.into_iter().flat_map(|way| way.steps);
    Ok(steps.filter(|step| step.name == "prefilter").collect())
}

/// The type of an ICMP echo request.
const ECHO_REQUEST: u32 = 8;
const SOURCE_ADVICE: &str = "check the name of the client, and that it runs";

/// The result of tracing a connection on the client's node: the node's name, and any Gateway API
/// route backends that remain to be traced.
#[derive(Default)]
struct Departure {
    /// The name of the client's node.
    node: String,
    next_hops: Vec<NextHop>,
}

/// Traces the connection on the client's node and adds the steps to `answer`. If the client is not
/// found or its node is unavailable, records that in `answer` and returns no node and no next hops.
async fn depart(
    clusters: &Clusters<'_>,
    client: &str,
    request: DepartRequest,
    answer: &mut Answer,
) -> anyhow::Result<Departure> {
    let member = clusters
        .member(client)
        .context("bug: not connected to the client's cluster")?;
    let response = member.cluster.trace().depart(request).await;

    match response.map(tonic::Response::into_inner) {
        Ok(mut response) => {
            let departure = Departure {
                node: response.node.clone(),
                next_hops: std::mem::take(&mut response.next_hops),
            };
            answer.add_departure(response, client);
            return Ok(departure);
        }
        Err(status) => match status.code() {
            Code::NotFound | Code::FailedPrecondition => {
                answer.steps.push(NodeStep::failed(
                    client,
                    "source",
                    status.message(),
                    SOURCE_ADVICE,
                ));
            }
            Code::Unavailable => answer
                .unknown
                .push(format!("{:#}", member.cluster.error(&status))),
            _ => return Err(member.cluster.error(&status)),
        },
    }
    Ok(Departure::default())
}

async fn find(clusters: &Clusters<'_>, cluster: &str, name: &str) -> anyhow::Result<FindResponse> {
    let member = clusters
        .member(cluster)
        .with_context(|| format!("cluster {cluster} does not respond"))?;
    let response = member
        .cluster
        .trace()
        .find(FindRequest {
            name: name.to_owned(),
            ..FindRequest::default()
        })
        .await;
    Ok(response
        .map_err(|status| member.cluster.error(&status))?
        .into_inner())
}

/// Resolves an external host name with this machine's resolver.
async fn resolve(host: &str, notes: &mut Vec<String>) -> anyhow::Result<String> {
    /// An address reserved for documentation (RFC 5737) that stands in for an unresolvable host.
    const PLACEHOLDER_IP: &str = "192.0.2.1";
    let lookup = lookup_host((host, 0)).await;
    if lookup.is_err() && host.contains('.') {
        notes.push(format!("this machine cannot resolve {host}, so {PLACEHOLDER_IP} stands for its address, unless the pod knows one"));
        return Ok(PLACEHOLDER_IP.to_owned());
    }
    let lookup = lookup.with_context(|| {
        format!(
            "cannot resolve {host}; write a service as NAMESPACE/NAME or CLUSTER/NAMESPACE/NAME"
        )
    })?;

    let mut addresses: Vec<_> = lookup.map(|address| address.ip()).collect();
    addresses.sort_unstable();
    let address = addresses
        .first()
        .with_context(|| format!("{host} has no address"))?;
    notes.push(format!(
        "{host} has the address {address} on this machine; pods may get another one"
    ));
    Ok(address.to_string())
}
