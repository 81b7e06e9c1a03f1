//! Parses the flags that select the fault of a failure drill, and translates that fault into a
//! request for each cluster. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_api::faults::fault::Target;
use landbridge_api::faults::{Direction, Effect, Fault, Links, Remote, StoreLeader};
use landbridge_output::escaped;

use crate::terminal::completion::clusters;

/// The loss rate at which all packets are lost, in thousandths.
const TOTAL_LOSS: u32 = 1000;
/// A hint that is appended to parse errors, because a kubeconfig context name such as
/// `arn:aws:eks:eu-west-1:1234:cluster/paris` contains the separators of the fault flags.
const CONTEXT_NAME_HINT: &str = "; for a context with ':' or '/', use the name of its cluster";
/// The longest delay that the faults API accepts.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The injected packet loss, in thousandths, from which a drill expects connections and health
/// probes to fail.
const OUTAGE_LOSS: u32 = 200;
/// The injected packet delay from which a drill expects clients and health probes to time out.
const OUTAGE_DELAY: Duration = Duration::from_secs(1);

/// The flags that select the fault.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct FaultArgs {
    /// Make a cluster or node unreachable from all others
    #[arg(long, value_name = "CLUSTER[/NODE]", add = clusters())]
    kill: Option<Place>,
    /// Drop all packets between two clusters, or with --one-way only from the first to the second
    #[arg(long, value_name = "CLUSTER:CLUSTER")]
    cut: Option<Link>,
    /// Cut the direct path between two clusters, so that their traffic takes the transit cluster
    #[arg(long, value_name = "CLUSTER:CLUSTER")]
    cut_direct: Option<Link>,
    /// Cut a border node off from all other clusters, so that the other border nodes take over
    #[arg(long, value_name = "CLUSTER/NODE")]
    cut_border: Option<Place>,
    /// Drop a percentage of packets to and from a cluster (b=5%) or a node (b/node1=5%), or between
    /// two clusters (a:b=5%)
    #[arg(long, value_name = "WHERE=PERCENT")]
    loss: Option<Placed<Percent>>,
    /// Delay all packets to a cluster (b=100ms) or a node (b/node1=100ms), or between two clusters (a:b=100ms)
    #[arg(long, value_name = "WHERE=DURATION")]
    delay: Option<Placed<Delay>>,
    /// Delay all packets to the backends of the service in a cluster
    #[arg(long, value_name = "CLUSTER=DURATION")]
    slow_backends: Option<Placed<Delay>>,
    /// Refuse all connections to the backends of the service in a cluster
    #[arg(long, value_name = "CLUSTER", add = clusters())]
    refuse_backends: Option<String>,
    /// Remove the service's backends in a cluster, as if their pods were deleted. This also affects
    /// clients in that cluster
    #[arg(long, value_name = "CLUSTER", add = clusters())]
    remove_backends: Option<String>,
    /// Isolate the leader of a cluster's store from the other members
    #[arg(long, value_name = "CLUSTER", add = clusters())]
    store_leader: Option<String>,
}

/// The target of an injected fault: a whole cluster or one of its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) cluster: String,
    pub(crate) node: Option<String>,
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (cluster, node) = text
            .split_once('/')
            .map_or((text, None), |(cluster, node)| (cluster, Some(node)));
        if cluster.is_empty() || node.is_some_and(str::is_empty) || text.contains(':') {
            return Err(format!("use CLUSTER or CLUSTER/NODE{CONTEXT_NAME_HINT}"));
        }
        Ok(Self {
            cluster: cluster.to_owned(),
            node: node.map(str::to_owned),
        })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            None => write!(f, "cluster {}", escaped(&self.cluster)),
            Some(node) => write!(f, "node {}/{}", escaped(&self.cluster), escaped(node)),
        }
    }
}

/// The network path from one cluster to another, written `FROM:TO` on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) from: String,
    pub(crate) to: String,
}

impl FromStr for Link {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((from, to)) if from == to => Err(format!("{from:?} is there twice")),
            Some((from, to)) if !from.is_empty() && !to.is_empty() && !text.contains('/') => {
                Ok(Self {
                    from: from.to_owned(),
                    to: to.to_owned(),
                })
            }
            _ => Err(format!("use two clusters, such as a:b{CONTEXT_NAME_HINT}")),
        }
    }
}

/// The part of the mesh in which a failure drill drops or delays packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Where {
    /// The fault affects the traffic between one cluster or node and the rest of the mesh.
    Place(Place),
    Link(Link),
}

/// A fault's location and magnitude, parsed from a flag value such as `b=100ms` in `--delay`.
#[derive(Clone, Debug)]
struct Placed<T> {
    place: Where,
    value: T,
}

impl<T: FromStr<Err = String>> FromStr for Placed<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (place, value) = text
            .split_once('=')
            .ok_or("use WHERE=VALUE, such as b=10% or b=100ms")?;
        let place = if place.contains(':') {
            Where::Link(place.parse()?)
        } else {
            Where::Place(place.parse()?)
        };
        Ok(Self {
            place,
            value: value.parse()?,
        })
    }
}

/// A percentage such as `0.1%`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Percent(pub(crate) f64);

impl FromStr for Percent {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text
            .strip_suffix('%')
            .and_then(|number| number.trim().parse::<f64>().ok());
        match number.filter(|number| (0.0..=100.0).contains(number)) {
            Some(number) => Ok(Self(number)),
            None => Err("use a percentage from 0% to 100%, such as 0.1%".to_owned()),
        }
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} %", self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Delay(Duration);

impl FromStr for Delay {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let delay = text
            .parse::<humantime::Duration>()
            .map_err(|error| error.to_string())?;
        if delay.as_millis() == 0 || *delay > MAX_DELAY {
            return Err("use a delay from 1ms to 10s".to_owned());
        }
        Ok(Self(*delay))
    }
}

/// How an injected network fault affects packets: it drops or delays them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// The injected fault drops this many of every 1,000 packets.
    Loss(u32),
    Delay(Duration),
}

/// The fault that a failure drill injects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DrillFault {
    Packets {
        place: Where,
        one_way: bool,
        disturbance: Disturbance,
    },
    /// The drill delays packets to the service's backends in a cluster. If `delay` is `None`, it
    /// makes those backends appear to refuse connections.
    Backends {
        cluster: String,
        delay: Option<Duration>,
    },
    RemovedBackends {
        cluster: String,
    },
    StoreLeader {
        cluster: String,
    },
    /// The direct path between two clusters that have a transit cluster is cut.
    DirectPath(Link),
    /// A border node loses its links with other clusters.
    BorderNode {
        cluster: String,
        node: String,
    },
}

impl FaultArgs {
    /// Returns the fault that the flags select. `one_way` limits a link fault to one direction.
    pub(crate) fn fault(&self, one_way: bool) -> anyhow::Result<DrillFault> {
        let fault = self.selected_fault(one_way)?;

        if matches!(
            fault,
            DrillFault::Packets {
                disturbance: Disturbance::Loss(0),
                ..
            }
        ) {
            bail!("--loss needs at least 0.1%");
        }

        let is_link_fault = matches!(
            fault,
            DrillFault::Packets {
                place: Where::Link(_),
                ..
            }
        );
        if one_way && !is_link_fault {
            bail!("--one-way needs the path between two clusters, such as --cut a:b");
        }
        Ok(fault)
    }

    /// Converts the fault flag that the user has set into a fault. The flags are mutually
    /// exclusive.
    fn selected_fault(&self, one_way: bool) -> anyhow::Result<DrillFault> {
        let packets = |place, disturbance| DrillFault::Packets {
            place,
            one_way,
            disturbance,
        };
        let loss = |percent: Percent| {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "it is at most 1000"
            )]
            let thousandths = (percent.0 * 10.0).round() as u32;
            Disturbance::Loss(thousandths)
        };

        let fault = if let Some(place) = &self.kill {
            packets(Where::Place(place.clone()), Disturbance::Loss(TOTAL_LOSS))
        } else if let Some(link) = &self.cut {
            packets(Where::Link(link.clone()), Disturbance::Loss(TOTAL_LOSS))
        } else if let Some(link) = &self.cut_direct {
            DrillFault::DirectPath(link.clone())
        } else if let Some(Place { cluster, node }) = &self.cut_border {
            DrillFault::BorderNode {
                cluster: cluster.clone(),
                node: node
                    .clone()
                    .context("--cut-border needs a node, such as b/b1")?,
            }
        } else if let Some(Placed { place, value }) = &self.loss {
            packets(place.clone(), loss(*value))
        } else if let Some(Placed { place, value }) = &self.delay {
            packets(place.clone(), Disturbance::Delay(value.0))
        } else if let Some(Placed { place, value }) = &self.slow_backends {
            let Where::Place(Place {
                cluster,
                node: None,
            }) = place
            else {
                bail!("--slow-backends needs a cluster, such as b=200ms");
            };
            DrillFault::Backends {
                cluster: cluster.clone(),
                delay: Some(value.0),
            }
        } else if let Some(cluster) = &self.refuse_backends {
            DrillFault::Backends {
                cluster: cluster.clone(),
                delay: None,
            }
        } else if let Some(cluster) = &self.remove_backends {
            DrillFault::RemovedBackends {
                cluster: cluster.clone(),
            }
        } else if let Some(cluster) = &self.store_leader {
            DrillFault::StoreLeader {
                cluster: cluster.clone(),
            }
        } else {
            bail!("name a fault, such as --kill b");
        };
        Ok(fault)
    }
}

/// The name of a cluster in the mesh, and the names of the clusters that it is connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KnownCluster {
    pub(crate) name: String,
    pub(crate) peers: Vec<String>,
}

impl DrillFault {
    /// Replaces the cluster names that the user gave, such as context names, with their mesh names.
    pub(crate) fn rename(&mut self, own_name: impl Fn(&str) -> String) {
        let names: Vec<&mut String> = match self {
            Self::Packets {
                place: Where::Place(place),
                ..
            } => vec![&mut place.cluster],
            Self::Packets {
                place: Where::Link(link),
                ..
            }
            | Self::DirectPath(link) => vec![&mut link.from, &mut link.to],
            Self::Backends { cluster, .. }
            | Self::BorderNode { cluster, .. }
            | Self::RemovedBackends { cluster }
            | Self::StoreLeader { cluster } => vec![cluster],
        };
        for name in names {
            *name = own_name(name);
        }
    }

    /// Returns the cluster that appears faulty to clients in the cluster `client`.
    pub(crate) fn cluster(&self, client: &str) -> &str {
        match self {
            Self::Packets {
                place: Where::Place(place),
                ..
            } => &place.cluster,
            Self::Packets {
                place: Where::Link(link),
                ..
            }
            | Self::DirectPath(link)
                if link.to == client =>
            {
                &link.from
            }
            Self::Packets {
                place: Where::Link(link),
                ..
            }
            | Self::DirectPath(link) => &link.to,
            Self::Backends { cluster, .. }
            | Self::BorderNode { cluster, .. }
            | Self::RemovedBackends { cluster }
            | Self::StoreLeader { cluster } => cluster,
        }
    }

    /// Returns the `CLUSTER[/NODE]` whose backends the clients in cluster `client` are expected to
    /// stop using during the drill. Returns `None` if all backends stay reachable, or if the fault cuts
    /// these clients off from all other clusters.
    pub(crate) fn avoided(&self, client: &str) -> Option<String> {
        match self {
            Self::Packets {
                place:
                    Where::Place(Place {
                        cluster,
                        node: Some(node),
                    }),
                ..
            } => Some(format!("{cluster}/{node}")),
            Self::StoreLeader { .. } | Self::DirectPath(_) | Self::BorderNode { .. } => None,
            _ if self.affects_all_peers_of(client) => None,
            _ => Some(self.cluster(client).to_owned()),
        }
    }

    /// Returns whether the fault affects the traffic between the cluster `client` and all its
    /// peers.
    pub(crate) fn affects_all_peers_of(&self, client: &str) -> bool {
        match self {
            Self::Packets {
                place:
                    Where::Place(Place {
                        cluster,
                        node: None,
                    }),
                ..
            }
            | Self::BorderNode { cluster, .. } => cluster == client,
            _ => false,
        }
    }

    /// Whether the fault makes backends unusable, so that other backends have to take over.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Packets {
                disturbance: Disturbance::Loss(loss),
                ..
            } => *loss >= OUTAGE_LOSS,
            Self::Packets {
                disturbance: Disturbance::Delay(delay),
                ..
            }
            | Self::Backends {
                delay: Some(delay), ..
            } => *delay >= OUTAGE_DELAY,
            Self::Backends { delay: None, .. } | Self::RemovedBackends { .. } => true,
            Self::StoreLeader { .. } | Self::DirectPath(_) | Self::BorderNode { .. } => false,
        }
    }

    /// Returns the clusters that the user has named in the fault flag.
    pub(crate) fn clusters(&self) -> Vec<&str> {
        match self {
            Self::Packets {
                place: Where::Link(link),
                ..
            }
            | Self::DirectPath(link) => vec![&link.from, &link.to],
            _ => vec![self.cluster("")],
        }
    }

    /// Returns the fault definition to send to each participating cluster, keyed by cluster name.
    ///
    /// # Errors
    /// If the clusters are not connected.
    pub(crate) fn injections(
        &self,
        id: &str,
        service: &str,
        clusters: &[KnownCluster],
    ) -> anyhow::Result<BTreeMap<String, Fault>> {
        let injecting_clusters = self.injecting_clusters(clusters);
        if injecting_clusters.is_empty() {
            let arguments = match self.clusters()[..] {
                [from, to] => format!("{from} {to}"),
                _ => format!("CLUSTER {}", self.cluster("")),
            };
            bail!(
                "{self}: the clusters are not connected; connect them with `clusterctl connect {arguments}`"
            );
        }

        let fault = Fault {
            id: id.to_owned(),
            target: Some(self.api_target(service)),
            effect: Some(self.api_effect()),
        };
        Ok(injecting_clusters
            .into_iter()
            .map(|cluster| (cluster, fault.clone()))
            .collect())
    }

    /// Returns the clusters that have to inject the fault. A network or backend fault is injected
    /// by the clusters that send traffic to the fault's target.
    fn injecting_clusters(&self, clusters: &[KnownCluster]) -> Vec<String> {
        let peers_of = |cluster: &str| {
            let peers = clusters
                .iter()
                .filter(|known| known.peers.iter().any(|peer| peer == cluster));
            peers.map(|known| known.name.clone()).collect::<Vec<_>>()
        };

        match self {
            Self::Packets {
                place: Where::Place(place),
                ..
            } => {
                let mut names = peers_of(&place.cluster);
                // If the fault targets one node, the node's own cluster injects it as well, so that
                // traffic within that cluster is affected too.
                if place.node.is_some() {
                    names.push(place.cluster.clone());
                }
                names
            }
            Self::Packets {
                place: Where::Link(link),
                ..
            }
            | Self::DirectPath(link) => {
                let is_connected = peers_of(&link.to).contains(&link.from);
                if is_connected {
                    vec![link.from.clone()]
                } else {
                    Vec::new()
                }
            }
            Self::Backends { cluster, .. } | Self::RemovedBackends { cluster } => {
                let mut names = peers_of(cluster);
                if clusters.iter().any(|known| known.name == *cluster) {
                    names.push(cluster.clone());
                }
                names
            }
            Self::StoreLeader { cluster } | Self::BorderNode { cluster, .. } => {
                vec![cluster.clone()]
            }
        }
    }

    /// Returns the cluster, node, service or store leader that the faults API should disturb.
    fn api_target(&self, service: &str) -> Target {
        match self {
            Self::Packets {
                place: Where::Place(place),
                ..
            } => Target::Remote(Remote {
                cluster: place.cluster.clone(),
                node: place.node.clone().unwrap_or_default(),
                ..Remote::default()
            }),
            Self::Packets {
                place: Where::Link(link),
                ..
            } => Target::Remote(Remote {
                cluster: link.to.clone(),
                ..Remote::default()
            }),
            Self::Backends { cluster, .. } | Self::RemovedBackends { cluster } => {
                Target::Remote(Remote {
                    cluster: cluster.clone(),
                    service: service.to_owned(),
                    ..Remote::default()
                })
            }
            Self::StoreLeader { .. } => Target::StoreLeader(StoreLeader {}),
            Self::DirectPath(link) => Target::Links(Links {
                cluster: link.to.clone(),
                border_node: String::new(),
            }),
            Self::BorderNode { cluster, node } => Target::Links(Links {
                cluster: cluster.clone(),
                border_node: node.clone(),
            }),
        }
    }

    /// Returns how the faults API should disturb the target: by dropping or delaying packets,
    /// refusing connections, or withdrawing backends.
    fn api_effect(&self) -> Effect {
        match self {
            Self::Packets {
                place: Where::Link(_),
                one_way: true,
                disturbance,
            } => disturbance.effect(Direction::To),
            Self::Packets { disturbance, .. } => disturbance.effect(Direction::Both),
            Self::Backends {
                delay: Some(delay), ..
            } => Disturbance::Delay(*delay).effect(Direction::To),
            Self::Backends { delay: None, .. } => Effect {
                refuse: true,
                ..Effect::default()
            },
            Self::RemovedBackends { .. } => Effect {
                withdraw: true,
                ..Effect::default()
            },
            Self::StoreLeader { .. } | Self::DirectPath(_) | Self::BorderNode { .. } => Effect::CUT,
        }
    }
}

impl Disturbance {
    fn effect(self, loss_direction: Direction) -> Effect {
        match self {
            Self::Loss(loss) => Effect {
                direction: loss_direction.into(),
                loss,
                ..Effect::default()
            },
            // Delay packets in one direction only, so that a round trip grows by the requested
            // delay.
            Self::Delay(delay) => Effect {
                direction: Direction::To.into(),
                delay_millis: u32::try_from(delay.as_millis()).unwrap_or(u32::MAX),
                ..Effect::default()
            },
        }
    }
}

impl fmt::Display for DrillFault {
    /// Describes the fault in a sentence, such as "cluster b loses 5 % of its packets".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Packets {
                place: Where::Place(place),
                disturbance,
                ..
            } => match disturbance {
                Disturbance::Loss(TOTAL_LOSS) => {
                    write!(f, "{place} is unreachable from all other nodes")
                }
                Disturbance::Loss(loss) => {
                    write!(
                        f,
                        "{place} loses {} % of its packets",
                        f64::from(*loss) / 10.0
                    )
                }
                Disturbance::Delay(delay) => {
                    write!(
                        f,
                        "packets to {place} take {} longer",
                        humantime::format_duration(*delay)
                    )
                }
            },
            Self::Packets {
                place: Where::Link(Link { from, to }),
                one_way,
                disturbance,
            } => {
                let from = escaped(from);
                let to = escaped(to);
                let path = match (one_way, disturbance) {
                    (false, Disturbance::Loss(_)) => format!("between clusters {from} and {to}"),
                    _ => format!("from cluster {from} to cluster {to}"),
                };
                match disturbance {
                    Disturbance::Loss(TOTAL_LOSS) => write!(f, "all packets {path} get lost"),
                    Disturbance::Loss(loss) => {
                        write!(
                            f,
                            "{} % of the packets {path} are dropped",
                            f64::from(*loss) / 10.0
                        )
                    }
                    Disturbance::Delay(delay) => {
                        write!(
                            f,
                            "packets {path} take {} longer",
                            humantime::format_duration(*delay)
                        )
                    }
                }
            }
            Self::Backends {
                cluster,
                delay: None,
            } => {
                write!(
                    f,
                    "the backends in cluster {} refuse connections",
                    escaped(cluster)
                )
            }
            Self::Backends {
                cluster,
                delay: Some(delay),
            } => {
                let delay = humantime::format_duration(*delay);
                write!(
                    f,
                    "each packet to the backends in cluster {} takes {delay} longer",
                    escaped(cluster)
                )
            }
            Self::DirectPath(Link { from, to }) => write!(
                f,
                "the direct path between clusters {} and {} is cut",
                escaped(from),
                escaped(to)
            ),
            Self::BorderNode { cluster, node } => write!(
                f,
                "border node {}/{} is cut off from the other clusters",
                escaped(cluster),
                escaped(node)
            ),
            Self::RemovedBackends { cluster } => {
                write!(f, "the backends in cluster {} are gone", escaped(cluster))
            }
            Self::StoreLeader { cluster } => {
                write!(
                    f,
                    "the leader of the store of cluster {} is isolated",
                    escaped(cluster)
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        fault: FaultArgs,
        #[arg(long)]
        one_way: bool,
    }

    fn parse(args: &str) -> Result<DrillFault, String> {
        let args = std::iter::once("program").chain(args.split(' '));
        let program = Program::try_parse_from(args).map_err(|error| error.to_string())?;
        program
            .fault
            .fault(program.one_way)
            .map_err(|error| error.to_string())
    }

    /// What each cluster injects, in a mesh of a, b and c.
    fn injected(args: &str) -> Vec<(String, Remote, Effect)> {
        let known = |name: &str| KnownCluster {
            name: name.to_owned(),
            peers: ["a", "b", "c"]
                .into_iter()
                .filter(|peer| *peer != name)
                .map(str::to_owned)
                .collect(),
        };
        let clusters = ["a", "b", "c"].map(known);
        let injections = parse(args)
            .unwrap()
            .injections("drill-1", "shop/cart", &clusters)
            .unwrap();
        let injections = injections.into_iter().map(|(cluster, fault)| {
            let Some(Target::Remote(remote)) = fault.target else {
                panic!("{fault:?}")
            };
            (cluster, remote, fault.effect.unwrap())
        });
        injections.collect()
    }

    fn clusters(injected: &[(String, Remote, Effect)]) -> Vec<&str> {
        injected
            .iter()
            .map(|(cluster, ..)| cluster.as_str())
            .collect()
    }

    #[test]
    fn the_others_inject_the_loss_of_a_cluster() {
        let killed = injected("--kill b");
        assert_eq!(clusters(&killed), ["a", "c"]);
        assert!(
            killed
                .iter()
                .all(|(_, remote, effect)| remote.cluster == "b" && effect.loss == 1000)
        );
        // The other nodes of its cluster lose a node, too.
        assert_eq!(clusters(&injected("--kill b/b2")), ["a", "b", "c"]);
        let cut = injected("--cut a:b --one-way");
        assert_eq!(clusters(&cut), ["a"]);
        assert_eq!(cut[0].2.direction(), Direction::To);
        assert_eq!(injected("--cut a:b")[0].2.direction(), Direction::Both);
        let slow = injected("--slow-backends b=250ms");
        assert_eq!(clusters(&slow), ["a", "b", "c"]);
        assert_eq!(
            (slow[0].1.service.as_str(), slow[0].2.delay_millis),
            ("shop/cart", 250)
        );
        assert!(injected("--refuse-backends b")[0].2.refuse);
        assert_eq!(injected("--loss a:b=2.5%")[0].2.loss, 25);
    }

    #[test]
    fn heavy_loss_and_long_delays_are_outages() {
        let is_outage = |args| parse(args).unwrap().is_outage();
        let heavy = [
            "--kill b",
            "--loss b=99.9%",
            "--delay b=10s",
            "--slow-backends b=1s",
            "--refuse-backends b",
        ];
        assert!(heavy.into_iter().all(is_outage));
        assert!(
            !["--loss b=5%", "--delay a:b=100ms", "--store-leader a"]
                .into_iter()
                .any(is_outage)
        );
    }

    #[test]
    fn invalid_faults_are_refused() {
        for (args, expected) in [
            ("--one-way", "required"),
            ("--kill b --cut a:b", "cannot be used with"),
            ("--kill b --one-way", "--cut a:b"),
            ("--kill b/", "CLUSTER/NODE"),
            ("--cut a", "such as a:b"),
            ("--cut a:a", "twice"),
            ("--cut-border b", "needs a node"),
            ("--cut-direct a:b --one-way", "--cut a:b"),
            ("--loss b=0%", "at least 0.1%"),
            ("--loss b=0.5", "such as 0.1%"),
            ("--delay b=11s", "1ms to 10s"),
            ("--slow-backends b/b1=1s", "needs a cluster"),
        ] {
            let error = parse(args).unwrap_err();
            assert!(error.contains(expected), "{args}: {error}");
        }
        let alone = [KnownCluster {
            name: "a".to_owned(),
            peers: Vec::new(),
        }];
        let error = parse("--cut a:b")
            .unwrap()
            .injections("x", "shop/cart", &alone)
            .unwrap_err();
        assert!(
            error.to_string().contains("clusterctl connect a b"),
            "{error}"
        );
    }
}
