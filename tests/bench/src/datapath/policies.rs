//! The cost of many policies: for a new pod, for the memory of the node, and for each packet.
//!
//! ```text
//! 10,000 policies over 1,000 identities ─► etcd ─► landbridge-agent ◄─ CNI plugin ─ new pod
//! ```
//!
//! Each policy selects the pods of one identity, and allows both directions for ten identities on one port. The CNI plugin returns when
//! the policies of the pod are in force.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use landbridge_kvstore_schema::{
    LabelExpression, LabelOperator, LandbridgeRecord, NamespacedName, Policy, PolicyPeer,
    PolicyPort, PolicyRule, Protocol, Selector,
};
use landbridge_lab::{PodWiring, Process, try_wait_until};

use super::load::{Mode, client};
use super::{Scale, median};
use crate::mesh::agent::{Agent, Store, own_origin};
use crate::mesh::records::{OWN_ID, Record, identity_of, identity_record};
use crate::report::{Goal, Row};

const POLICIES_PER_IDENTITY: usize = 10;
/// Identities that a policy allows.
const PEERS: usize = 10;
const PORT: u16 = 8080;
/// The start of the last pods is measured.
const MEASURED_PODS: u8 = 9;
const START_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) struct Size {
    identities: usize,
    /// Pods of the node. Each has its own identity, except for the first two.
    pods: u8,
}

impl Size {
    /// As many pods as the kubelet allows by default.
    pub(super) const FULL: Self = Self {
        identities: 1_000,
        pods: 110,
    };
    pub(super) const QUICK: Self = Self {
        identities: 20,
        pods: 2 + MEASURED_PODS,
    };
}

pub(super) fn rows(scale: Scale, size: Size, ours: &Path, peer: Option<&Path>) -> Result<Vec<Row>> {
    let policies = size.identities * POLICIES_PER_IDENTITY;
    let with_policies = Node::start(ours, size, policies)?;
    let (start, memory) = with_policies.measure_new_pods(size)?;
    let of_peer = peer
        .map(|peer| Node::start(peer, size, policies)?.measure_new_pods(size))
        .transpose()?;

    let without = Node::start(ours, size, 0)?;
    let (mut rates, mut rates_without) = (Vec::new(), Vec::new());
    for _ in 0..scale.repeats {
        rates.push(with_policies.rate(scale.time)?);
        rates_without.push(without.rate(scale.time)?);
    }
    let label = |what: &str| {
        format!(
            "{policies} policies over {} identities: {what}",
            size.identities
        )
    };
    Ok(vec![
        Row::new(
            label("start of a pod until they are in force"),
            "ms",
            (Some(start), of_peer.map(|(start, _)| start)),
            Goal::RatioAtMost(0.2),
        ),
        Row::new(
            label("memory of the BPF maps"),
            "MiB",
            (Some(memory), of_peer.map(|(_, memory)| memory)),
            Goal::RatioAtMost(0.5),
        ),
        Row::new(
            label("exchange on an open connection vs no policies"),
            "/s",
            (Some(median(rates)), Some(median(rates_without))),
            Goal::RatioAtLeast(0.98),
        ),
    ])
}

/// A node with an agent, a client and a server.
struct Node {
    agent: Agent,
    server: SocketAddr,
    _server: Process,
}

impl Node {
    fn start(program: &Path, size: Size, policies: usize) -> Result<Self> {
        let store = Store::start(size.pods, PodWiring::Unwired)?;
        let identities: Result<Vec<Record>> = (0..size.identities).map(identity).collect();
        store.write(identities?)?;
        store.write(
            (0..policies)
                .map(|index| policy(index, size.identities))
                .collect::<Result<_>>()?,
        )?;
        let agent = Agent::start(program, store)?;
        let addresses = [add_pod(&agent, 1)?.0, add_pod(&agent, 2)?.0];
        let host = agent.store.lab.host("a1p2")?;
        let own = std::env::current_exe().context("cannot find this program's own file")?;
        let server = SocketAddr::from((addresses[1], PORT));
        let mut command = host.command(own)?;
        command.args(["load", "server", &server.to_string()]);
        let process = host.spawn("server", command)?;
        let node = Self {
            agent,
            server,
            _server: process,
        };
        try_wait_until("the server to respond", START_TIMEOUT, || {
            node.rate(Duration::from_millis(1)).ok()
        })?;
        Ok(node)
    }

    /// Fills the node. Returns the median time to start a pod in milliseconds, and the memory of the BPF maps in MiB.
    fn measure_new_pods(&self, size: Size) -> Result<(f64, f64)> {
        let start = |pod| Ok(add_pod(&self.agent, pod)?.1.as_secs_f64() * 1e3);
        let times = (3..=size.pods).map(start).collect::<Result<Vec<f64>>>()?;
        let measured = times[times.len() - usize::from(MEASURED_PODS)..].to_vec();
        Ok((median(measured), self.agent.map_memory_mib()?))
    }

    fn rate(&self, time: Duration) -> Result<f64> {
        let host = self.agent.store.lab.host("a1p1")?;
        Ok(client(&host, Mode::Exchange, self.server, time)?.rate)
    }
}

/// Adds a pod to the node. Returns its address, and how long the CNI plugin took.
fn add_pod(agent: &Agent, number: u8) -> Result<(Ipv4Addr, Duration)> {
    // The first two have the same identity, whose policies allow them to reach each other.
    let identity = identity_of(OWN_ID, usize::from(number.saturating_sub(2)));
    agent.add_pod(number, identity)
}

fn app(index: usize) -> String {
    format!("app-{index}")
}

fn identity(index: usize) -> Result<Record> {
    let number = identity_of(OWN_ID, index);
    Ok(identity_record(&own_origin()?, number, &app(index)))
}

fn policy(index: usize, identities: usize) -> Result<Record> {
    let app = |index| app(index % identities);
    let apps = |values: Vec<String>| {
        let key = "k8s:app".parse().unwrap_or_else(|never| match never {});
        Selector {
            expressions: vec![LabelExpression {
                key,
                operator: LabelOperator::In,
                values,
            }],
        }
    };
    // All policies of an identity allow other peers, but each allows the identity itself.
    let peers = (0..PEERS)
        .map(|peer| app(index + peer * (1 + index / identities)))
        .collect();
    let port = PolicyPort {
        protocol: Protocol::Tcp,
        port: NonZeroU16::new(PORT),
        end_port: None,
    };
    let rule = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(apps(peers))]),
        ports: Some(vec![port]),
        ..PolicyRule::default()
    };
    let policy = Policy {
        subject: apps(vec![app(index)]),
        ingress: Some(vec![rule.clone()]),
        egress: Some(vec![rule]),
        ..Policy::default()
    };
    let name = NamespacedName::new("shop", &format!("policy-{index}"))?;
    Ok((Policy::key(&name).to_string(), policy.encode()))
}
