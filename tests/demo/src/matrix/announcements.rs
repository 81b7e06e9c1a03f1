//! The addresses that cluster a announces with BGP, or with ARP and NDP, and the faults that move them.
//!
//! FRR runs on the external host. It prefers node a1, because node a2 is excluded from load balancers.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{Impairment, Lab, WAIT_TIMEOUT, try_wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::clients::{Announcement, Backend};
use super::faults::signal;
use super::scene::{AGENT, CLIENT_NODE, Edge, ROUTER, Scene, manifests_folder, node_file};
use super::sites::{self, ALL_SITES};
use crate::Router;

/// The node that gets the external clients if the clients' node does not.
const OTHER_NODE: &str = "a2";

const BGP_POOL_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 7)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 7)),
];
const BGP_EXTERNAL_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 8)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 8)),
];
pub(super) const L2_POOL_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(172, 30, 1, 190)),
    IpAddr::V6(Ipv6Addr::new(0xfd30, 1, 0, 0, 0, 0, 0, 0xbe)),
];
pub(super) const L2_EXTERNAL_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(172, 30, 1, 191)),
    IpAddr::V6(Ipv6Addr::new(0xfd30, 1, 0, 0, 0, 0, 0, 0xbf)),
];

/// The label with which pools, advertisements and policies select a service.
pub(super) const LABEL: &str = "announced-with";

const FRR_CONFIG: &str = "
route-map from-nodes permit 10
 set ipv6 next-hop prefer-global
route-map to-nodes deny 10
router bgp 65000
 bgp router-id 172.30.1.254
 neighbor nodes peer-group
 neighbor nodes remote-as 64512
 neighbor nodes bfd
 bgp listen range 172.30.0.0/16 peer-group nodes
 address-family ipv4 unicast
  neighbor nodes route-map from-nodes in
  neighbor nodes route-map to-nodes out
 exit-address-family
 address-family ipv6 unicast
  neighbor nodes activate
  neighbor nodes route-map from-nodes in
  neighbor nodes route-map to-nodes out
 exit-address-family
";

impl Announcement {
    pub(super) const fn addresses(self) -> [IpAddr; 2] {
        match self {
            Self::BgpPool | Self::BgpShared => BGP_POOL_IPS,
            Self::BgpExternalIp => BGP_EXTERNAL_IPS,
            Self::L2Pool => L2_POOL_IPS,
            Self::L2ExternalIp => L2_EXTERNAL_IPS,
        }
    }

    /// Gives the Service in the cluster of a backend its addresses.
    pub(super) fn add_to(self, service: &mut Value, cluster: Backend) {
        // A connection that a router has moved finds its backend only in clusters that have the address too.
        if cluster != Backend::A && self != Self::BgpPool {
            return;
        }

        let protocol = if self.is_bgp() { "bgp" } else { "l2" };
        service["metadata"]["labels"] = json!({LABEL: protocol});
        if matches!(self, Self::BgpExternalIp | Self::L2ExternalIp) {
            service["spec"]["externalIPs"] = json!(self.addresses());
            return;
        }

        service["spec"]["type"] = "LoadBalancer".into();
        let annotations = &mut service["metadata"]["annotations"];
        let addresses = self.addresses().map(|address| address.to_string());
        annotations["lbipam.cilium.io/ips"] = addresses.join(",").into();
        annotations["lbipam.cilium.io/sharing-key"] = protocol.into();

        if self == Self::BgpPool {
            annotations["service.cilium.io/forwarding-mode"] = "dsr".into();
            annotations["service.cilium.io/lb-algorithm"] = "maglev".into();
        }
    }
}

pub(super) fn start_router(lab: &Lab) -> Result<Router> {
    Router::start_frr(&lab.host(ROUTER)?, FRR_CONFIG)
}

/// Returns the pools, the L2 policy and the BGP objects of the cluster of a backend.
pub(super) fn objects(cluster: Backend, edge: Edge) -> Vec<Value> {
    let mut objects = vec![pool("bgp", BGP_POOL_IPS)];
    if edge == Edge::AllSites {
        objects.extend(sites::objects(cluster));
    }
    if edge == Edge::AllSites || cluster == Backend::A {
        objects.extend(bgp_objects(cluster));
    }
    if cluster != Backend::A {
        return objects;
    }

    let l2_policy = json!({
        "serviceSelector": selector("l2"),
        "interfaces": ["^eth", "^bond"],
        "loadBalancerIPs": true,
        "externalIPs": true,
    });
    objects.push(pool("l2", L2_POOL_IPS));
    objects.push(object("CiliumL2AnnouncementPolicy", "l2", &l2_policy));
    objects
}

fn bgp_objects(cluster: Backend) -> [Value; 3] {
    let peer = json!({
        "name": "router",
        "peerASN": 65_000,
        "peerAddress": Ipv4Addr::new(172, 30, 1 + cluster as u8, 254),
        "peerConfigRef": {"name": "router"},
    });
    let instances =
        json!({"bgpInstances": [{"name": "main", "localASN": 64_512, "peers": [peer]}]});

    let family = |afi| json!({"afi": afi, "safi": "unicast", "advertisements": selector("bgp")});
    let session = json!({
        "timers": {"holdTimeSeconds": 9, "keepAliveTimeSeconds": 3},
        // An agent can be dead for as long as a fault lasts.
        "gracefulRestart": {"enabled": true, "restartTimeSeconds": 600},
        "families": [family("ipv4"), family("ipv6")],
    });
    let mut peer_config = object("CiliumBGPPeerConfig", "router", &session);
    // All programs of the lab share one machine, which may delay packets for longer than the default allows.
    // Anycast has a deadline for the loss of cluster b, so the other clusters have a shorter interval.
    let bfd_interval = if cluster == Backend::A { "1s" } else { "500ms" };
    peer_config["metadata"]["annotations"] = json!({"landbridge.io/bfd": bfd_interval});

    let mut announced = vec![ALL_SITES];
    if cluster == Backend::A {
        announced.push("bgp");
    }
    let services = json!({"advertisements": [{
        "advertisementType": "Service",
        "service": {"addresses": ["LoadBalancerIP", "ExternalIP"]},
        "selector": {"matchExpressions": [{"key": LABEL, "operator": "In", "values": announced}]},
    }]});
    let mut advertisement = object("CiliumBGPAdvertisement", "services", &services);
    advertisement["metadata"]["labels"] = json!({LABEL: "bgp"});

    [
        object("CiliumBGPClusterConfig", "all", &instances),
        peer_config,
        advertisement,
    ]
}

fn pool(protocol: &str, addresses: [IpAddr; 2]) -> Value {
    let blocks = addresses.map(|address| json!({"start": address, "stop": address}));
    let spec = json!({"blocks": blocks, "serviceSelector": selector(protocol)});
    object("CiliumLoadBalancerIPPool", protocol, &spec)
}

pub(super) fn selector(protocol: &str) -> Value {
    json!({"matchLabels": {LABEL: protocol}})
}

pub(super) fn object(kind: &str, name: &str, spec: &Value) -> Value {
    let version = match kind {
        "CiliumL2AnnouncementPolicy" => "cilium.io/v2alpha1",
        _ => "cilium.io/v2",
    };
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Waits until no route of the router leads to another node of cluster a than this one.
pub(super) fn wait_until_routes_lead_to(scene: &Scene, node: &str) -> Result<()> {
    let Some(router) = &scene.router else {
        return Ok(());
    };
    let avoided_node = if node == CLIENT_NODE {
        OTHER_NODE
    } else {
        CLIENT_NODE
    };
    let avoided_ips = scene.lab.host(avoided_node)?.addresses();
    let avoided_ips = avoided_ips.context("a node has no addresses")?;

    let mut addresses = [BGP_POOL_IPS, BGP_EXTERNAL_IPS].concat();
    addresses.extend(sites::addresses_of_a(true));

    let what = format!("the router to use only node {node}");
    Ok(try_wait_until(&what, WAIT_TIMEOUT, || -> Result<()> {
        for address in &addresses {
            let hops = router.next_hops(&address.to_string())?;
            ensure!(
                !hops.iter().any(|hop| avoided_ips.contains(hop)),
                "{address} leads to {hops:?}"
            );
        }
        Ok(())
    })?)
}

/// Drops the router's BGP packets to the clients' node, and waits until the routes have moved.
pub(super) fn block_session(scene: &Scene) -> Result<()> {
    change_session_blackhole(scene, "add")?;
    wait_until_routes_lead_to(scene, OTHER_NODE)
}

pub(super) fn unblock_session(scene: &Scene) -> Result<()> {
    change_session_blackhole(scene, "delete")
}

fn change_session_blackhole(scene: &Scene, verb: &str) -> Result<()> {
    let [node_ip, _] = scene.client_node_ips()?;
    let rule = format!("rule {verb} to {node_ip} ipproto tcp sport 179 blackhole");
    scene.ip(ROUTER, &rule)?;
    Ok(())
}

/// Drains the clients' node, and waits until the routes have moved.
pub(super) fn drain_entry_node(scene: &Scene) -> Result<()> {
    scene.operate(&["drain", &format!("a/{CLIENT_NODE}")])?;
    wait_until_routes_lead_to(scene, OTHER_NODE)
}

pub(super) fn undrain_entry_node(scene: &Scene) -> Result<()> {
    scene.operate(&["undrain", &format!("a/{CLIENT_NODE}")])
}

/// Takes the clients' node away as a planned reboot does. FRR keeps its routes despite BFD, because the
/// agent has closed the session as in a restart.
pub(super) fn shut_down_entry_node(scene: &Scene) -> Result<()> {
    let file = node_file(CLIENT_NODE);
    let manifest = fs::read(manifests_folder(&scene.lab, Backend::A).join(&file))?;
    let mut node: Value = serde_json::from_slice(&manifest)?;

    node["spec"]["unschedulable"] = true.into();
    scene.cluster(Backend::A).apply(&file, &node.to_string())?;
    wait_until_routes_lead_to(scene, OTHER_NODE)?;

    signal(scene, CLIENT_NODE, AGENT, Signal::TERM)?;
    try_wait_until("the agent to stop", WAIT_TIMEOUT, || {
        scene.process_ids(CLIENT_NODE, AGENT).is_err()
    })?;
    unplug_entry_node(scene)
}

pub(super) fn unplug_entry_node(scene: &Scene) -> Result<()> {
    scene.lab.link(CLIENT_NODE)?.set_both(Impairment::CUT)?;
    Ok(())
}
