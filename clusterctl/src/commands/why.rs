//! `clusterctl why`: says why a connection fails, and how to repair it.
//!
//! ```text
//! names ─► sender's cluster ─► its node: Depart ─┬─► receiver's cluster ─► its node: Arrive ─┬─► answer
//!                                                └─► …                                       ┘
//! ```
//!
//! This program calls both clusters itself, so that no cluster has to trust another one with its policies.

mod answer;
mod clusters;
mod print;
mod target;

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_api::trace::destination::Kind;
use landbridge_api::trace::{DepartRequest, Destination, FindRequest, FindResponse, NextHop};
use landbridge_output::{Format, print_line};
use serde_json::Value;
use tokio::net::lookup_host;
use tonic::Code;

use self::answer::{Answer, NodeStep};
use self::clusters::Clusters;
use self::target::Protocol;
pub(crate) use self::target::{Name, Target};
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
    /// prefilters are checked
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
  5  a cluster or node did not respond, so that a part of the answer is missing";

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

    /// Traces a connection through the client's node, any routes, and the receiving nodes.
    async fn trace(
        &self,
        from: &Target,
        to: &Target,
        clusters: &mut Clusters<'_>,
    ) -> anyhow::Result<Answer> {
        let (context, request) = match &from.name {
            Name::Object { cluster, name } => {
                let context = match cluster {
                    Some(cluster) => cluster.clone(),
                    None => clusters.only(&self.from)?,
                };
                (
                    context,
                    DepartRequest {
                        pod: name.clone(),
                        ..DepartRequest::default()
                    },
                )
            }
            Name::Node { cluster, node } => (
                cluster.clone(),
                DepartRequest {
                    node: node.clone(),
                    ..DepartRequest::default()
                },
            ),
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

        let client = clusters.open(&context).await?;
        let protocol = self.protocol.or(to.protocol).unwrap_or(Protocol::Tcp);
        let mut answer = Answer::new(&self.from, &self.to, protocol);
        let destination = self.destination(&client, to, clusters, &mut answer).await?;
        let Some(destination) = destination else {
            return Ok(answer);
        };

        let port = match (protocol, to.port) {
            (Protocol::Icmp, _) => ECHO_REQUEST,
            (_, Some(port)) => port.into(),
            (_, None) if matches!(destination.kind, Some(Kind::Service(_))) => 0,
            (_, None) => bail!("name the port of the server, such as {}:80", self.to),
        };
        let destination = Some(destination);
        let http = self.http.clone().unwrap_or_default();
        let request = DepartRequest {
            destination,
            protocol: protocol.number(),
            port,
            http,
            ..request
        };

        let Departure { node, next_hops } =
            depart(clusters, &client, request.clone(), &mut answer).await?;
        if next_hops.iter().any(|hop| hop.gateway.is_empty()) {
            // Routes choose the destination here, so the service's own backends are irrelevant.
            answer.steps.clear();
            answer.ways.clear();
        }

        let hop_request = DepartRequest { node, ..request };
        for next_hop in next_hops {
            let mut hop = self
                .trace_hop(next_hop, &hop_request, protocol, &client, clusters)
                .await?;
            answer.unknown.append(&mut hop.unknown);
            answer.next_hops.push(hop);
        }

        answer.follow_arrivals(clusters).await;
        answer.add_policy_problems(clusters).await;
        Ok(answer)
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

    /// Asks a node in the server's cluster whether a prefilter drops an external client's packets.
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
        let cluster = &clusters
            .member(&name)
            .context("the cluster of the server is open")?
            .cluster;
        let status = cluster
            .api
            .clone()
            .get_status(SUMMARY)
            .await
            .map_err(|status| cluster.error(&status))?
            .into_inner();
        let node = status.nodes.into_iter().find(|node| node.reporting);

        let request = DepartRequest {
            node: node
                .with_context(|| format!("no node of cluster {name} reports"))?
                .name,
            destination: Some(Destination {
                kind: Some(Kind::Address(client.to_string())),
                ..Destination::default()
            }),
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

        let mut answer = Answer::new(
            &self.from,
            &self.to,
            self.protocol.or(to.protocol).unwrap_or(Protocol::Tcp),
        );
        let steps = response
            .ways
            .into_iter()
            .flat_map(|way| way.steps)
            .filter(|step| step.name == "prefilter");
        answer.steps.extend(steps.map(|step| NodeStep {
            node: name.clone(),
            step,
        }));
        if answer.steps.is_empty() {
            answer.allowed = None;
            answer.unknown.push(format!(
                "no prefilter drops {client}. Nothing else is examined for a client outside: clusterctl observe {name} --ip {client}"
            ));
        }
        Ok(answer)
    }

    /// Resolves the server to a pod, service, node or IP address. If the server does not exist or
    /// is not running, records the obstacle in `answer` and returns `None`.
    async fn destination(
        &self,
        client: &str,
        to: &Target,
        clusters: &mut Clusters<'_>,
        answer: &mut Answer,
    ) -> anyhow::Result<Option<Destination>> {
        let destination_in = |cluster: &str, kind| {
            Some(Destination {
                cluster: cluster.to_owned(),
                kind: Some(kind),
                host: String::new(),
            })
        };

        let (context, name) = match &to.name {
            Name::Address(address) => {
                return Ok(destination_in("", Kind::Address(address.to_string())));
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
                return Ok(destination_in(&cluster, Kind::Node(node.clone())));
            }
            Name::Object { cluster, name } => (cluster, name),
        };

        let owner = match context {
            None => Ok(client.to_owned()),
            Some(context) => clusters.open(context).await,
        };
        let owner = match owner {
            Ok(owner) => owner,
            Err(error) => {
                answer.unknown.push(format!("{error:#}"));
                // The server's cluster is unreachable, so ask the client's cluster, which keeps a
                // copy of the store records of its peers.
                let is_service = !self.pod && find(clusters, client, name).await?.is_service;
                let kind = if is_service {
                    Kind::Service(name.clone())
                } else {
                    Kind::Pod(name.clone())
                };
                return Ok(destination_in(context.as_deref().unwrap_or_default(), kind));
            }
        };

        let FindResponse {
            pod,
            is_service,
            service_ports,
            is_node: _,
        } = find(clusters, &owner, name).await?;
        // If a service and a pod have the same name, the port decides which of the two the user
        // means.
        let is_service_port = to
            .port
            .is_none_or(|port| service_ports.contains(&port.into()));
        if is_service && !self.pod && (is_service_port || pod.is_none()) {
            if pod.is_some() {
                answer.notes.push(format!(
                    "{name} is a service and a pod: use --pod for the pod"
                ));
            }
            let backend_cluster = if owner == client { "" } else { &owner };
            return Ok(destination_in(backend_cluster, Kind::Service(name.clone())));
        }

        let Some(pod) = pod else {
            let text = format!(
                "cluster {owner} has no pod{} {name}",
                if self.pod { "" } else { " or service" }
            );
            answer.steps.push(NodeStep::failed(
                &owner,
                "destination",
                &text,
                "check the name and the namespace",
            ));
            return Ok(None);
        };
        if pod.node.is_empty() || pod.problem == "has ended" {
            let text = format!("pod {owner}/{name} {}", pod.problem);
            answer.steps.push(NodeStep::failed(
                &owner,
                "destination",
                &text,
                "look at the events of the pod",
            ));
            return Ok(None);
        }
        if !pod.problem.is_empty() {
            answer.notes.push(format!(
                "pod {owner}/{name} {}, so that services do not use it",
                pod.problem
            ));
        }

        if pod.host_network {
            return Ok(destination_in(&owner, Kind::Node(pod.node)));
        }
        Ok(destination_in(&owner, Kind::Pod(name.clone())))
    }
}

/// The type of an ICMP echo request.
const ECHO_REQUEST: u32 = 8;
const SOURCE_ADVICE: &str = "check the name of the client, and that it runs";

/// Where a connection leaves from, and where routes send it next.
#[derive(Default)]
struct Departure {
    /// The name of the client's node.
    node: String,
    next_hops: Vec<NextHop>,
}

/// Traces the connection on the client's node and adds the steps to `answer`. If the client is not
/// found or its node is unavailable, records that in `answer` and returns an empty departure.
async fn depart(
    clusters: &Clusters<'_>,
    client: &str,
    request: DepartRequest,
    answer: &mut Answer,
) -> anyhow::Result<Departure> {
    let member = clusters
        .member(client)
        .context("the cluster of the client is open")?;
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
