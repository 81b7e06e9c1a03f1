//! A node whose pods allow a namespace of all clusters: what changes in other clusters cost it.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use landbridge_lab::Programs;
use landbridge_simulator::{NAMESPACE, Shape, SimulatedPeers};
use serde_json::{Value, json};

use super::scene::{Plan, Scene};
use super::{Figures, Metric, Scale};
use crate::usage::ChangeMeter;

const ENTRIES: Metric = Metric::for_information("entries in the policy map", "entries");
const NEW_NODE_CPU: Metric =
    Metric::relative("CPU of an agent for a new node elsewhere", "ms", 0.02, 1.0);
const NEW_IDENTITY_CPU: Metric =
    Metric::relative("CPU of an agent for a selected identity", "ms", 0.05, 5.0);
pub(super) const METRICS: &[Metric] = &[ENTRIES, NEW_NODE_CPU, NEW_IDENTITY_CPU];

/// Each pod allows each identity of each peer, which makes 100,000 entries.
const PEER_COUNT: u8 = 20;
const IDENTITIES_PER_PEER: u32 = 500;
const POD_COUNT: u8 = 10;

const CHANGE_COUNT: usize = 20;
/// The pause after each change, which keeps the agent from handling several changes together.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let plan = Plan {
        peer_count: PEER_COUNT,
        peers: Shape {
            identities: scale.of(IDENTITIES_PER_PEER),
            ..Shape::of_nodes(1)
        },
        real_pods: POD_COUNT,
    };
    let mut scene = Scene::start(programs, plan)?;
    scene.apply("policies", (0..POD_COUNT).map(policy))?;
    scene
        .mesh
        .wait_for_keys("landbridge/local/policies/", POD_COUNT.into())?;
    scene.connect_peers()?;

    let meter = ChangeMeter::new(scene.agent_pid()?)?;
    let entries_before = policy_entries(&scene)?;
    let wanted_entries =
        u64::from(PEER_COUNT) * u64::from(POD_COUNT) * u64::from(plan.peers.identities);
    figures.set_count(ENTRIES, entries_before);
    ensure!(
        entries_before >= wanted_entries,
        "the policies need {wanted_entries} entries"
    );

    let mut measure = |change: fn(&mut SimulatedPeers)| {
        meter.measure(CHANGE_COUNT, || {
            for _ in 0..CHANGE_COUNT {
                change(&mut scene.mesh.peers);
                sleep(CHANGE_PAUSE);
            }
            scene.wait_until_done()
        })
    };
    figures.set(NEW_NODE_CPU, measure(SimulatedPeers::add_node)?);
    let identity_milliseconds = measure(SimulatedPeers::add_identity)?;

    let new_entries = policy_entries(&scene)?.saturating_sub(entries_before);
    ensure!(
        new_entries >= u64::from(POD_COUNT) * CHANGE_COUNT as u64,
        "the new identities have led to only {new_entries} entries"
    );
    figures.set(NEW_IDENTITY_CPU, identity_milliseconds);
    Ok(())
}

fn policy_entries(scene: &Scene) -> Result<u64> {
    let entries = scene.metric(r#"landbridge_agent_map_entries{map="policy"}"#)?;
    Ok(entries.parse()?)
}

/// Returns the policy of one real pod. Each has another port, so that the pods cannot share their rules.
fn policy(pod: u8) -> Value {
    let name = format!("client-{pod}");
    let port = 8000 + u16::from(pod);

    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": "local", "name": name},
        "spec": {
            "endpointSelector": {"matchLabels": {"app": name}},
            "ingress": [{
                "fromEndpoints": [{
                    "matchLabels": {"io.kubernetes.pod.namespace": NAMESPACE},
                    "matchExpressions": [{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}],
                }],
                "toPorts": [{"ports": [{"port": port.to_string(), "protocol": "TCP"}]}],
            }],
        },
    })
}
