//! Defines the diagnostic checks of a cluster. Each check has a code, which is the same in
//! `clusterctl`, in logs and in the documentation.
//!
//! A component that finds something wrong reports a [`Problem`] with the code of the failed check.
//! `clusterctl explain CODE` prints the explanation of that check.

use std::fmt;

/// The part of a cluster that a diagnostic check covers. Reports list the parts in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    ControlPlane,
    Objects,
    Nodes,
    Peers,
    Mesh,
    Policies,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ControlPlane => "Control plane",
            Self::Objects => "Objects",
            Self::Nodes => "Nodes",
            Self::Peers => "Connected clusters",
            Self::Mesh => "All clusters",
            Self::Policies => "Policies",
        })
    }
}

/// A diagnostic check of a cluster, with its code and the texts that explain it to users.
#[derive(Debug, PartialEq, Eq)]
pub struct Check {
    /// The code of the check, such as `M0102`. The meaning of a code never changes.
    pub code: &'static str,
    pub part: Part,
    /// A sentence that describes the state of the cluster when the check passes.
    pub healthy: &'static str,
    /// What a failure means for traffic, its usual causes, and what to do.
    pub explanation: &'static str,
}

/// One reason why a check fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The code of the failed check. A newer component may report a code that [`find`] does not
    /// know. Such a code is passed on unchanged.
    pub code: String,
    /// A sentence that says what is wrong and, if possible, what to do.
    pub text: String,
}

impl Problem {
    pub fn new(check: &Check, text: impl Into<String>) -> Self {
        Self {
            code: check.code.to_owned(),
            text: text.into(),
        }
    }

    /// Whether the problem names its check. Apiservers that predate check codes send only a text.
    pub fn has_code(&self) -> bool {
        !self.code.is_empty()
    }
}

macro_rules! checks {
    ($($name:ident $code:literal $part:ident $healthy:literal $explanation:literal)*) => {
        $(#[doc = $healthy] pub const $name: Check =
            Check { code: $code, part: Part::$part, healthy: $healthy, explanation: $explanation };)*
        /// All checks, sorted by code.
        pub const ALL: &[Check] = &[$($name),*];
    };
}

checks! {
    STORE "M0101" ControlPlane "the store responds"
    "Traffic continues with the last known state, but changes of pods, services and policies have no effect.

The store needs a majority of its replicas. Look at the logs of the apiservers, at free disk space, and at the
network between the replicas."

    PUBLISHER "M0102" ControlPlane "an apiserver publishes changes"
    "One apiserver at a time turns the objects of the cluster into records. It holds a lock in the store.

A new one takes over within 5 seconds. If the problem remains, look at the logs of the apiservers."

    REPLICAS "M0103" ControlPlane "all apiservers respond"
    "The cluster works as long as a majority of its apiservers responds. One more failure may stop it.

Start the missing apiserver. If its disk is lost, start it with an empty one: it copies the data of the others."

    APISERVER_CERTIFICATES "M0104" ControlPlane "certificates of the apiserver are renewed"
    "The apiserver renews its certificates after two thirds of their validity, and this one is older. When it has
expired, agents and connected clusters get no changes any more.

The log of the apiserver has the reason. Often its data directory cannot be written.

Nothing renews the certificates of users that `landbridge-apiserver certificate` has issued. Replace them yourself."

    CA "M0105" ControlPlane "the CA is valid for more than half a year"
    "The CA signs all certificates of the cluster. When it has expired, agents and connected clusters get no changes.

`clusterctl replace-ca CLUSTER` replaces it without an interruption."

    CA_REPLACEMENT "M0106" ControlPlane "no replacement of the CA is unfinished"
    "Agents and connected clusters trust two CAs at the moment. That is no danger for traffic.

Run `clusterctl replace-ca CLUSTER` again. It continues, and names those that still use the former CA."

    STORE_SPACE "M0107" ControlPlane "the store has enough space"
    "A full store refuses changes. Traffic continues with the last known state.

Delete objects that are no longer needed, or disconnect a cluster."

    BACKUP "M0108" ControlPlane "the store can be rebuilt"
    "Identities, connected clusters and keys are also kept outside of the store, so that a cluster survives the loss of
all store data. Either such a loss is being repaired, or the copy is incomplete.

Wait for the repair. If the copy has an error, look at the permissions of the apiserver and at free disk space."

    RECORDS "M0109" ControlPlane "all records can be read"
    "The store has a record that this version does not understand. It has no effect.

Often a newer version has written it: upgrade the apiserver."

    OBJECTS "M0201" Objects "all objects are valid"
    "An object has a part that Landbridge does not support, or a mistake. An unsupported part of a policy allows nothing.

The message names the object and the field. Change it, and the problem disappears within a second."

    NO_NODE "M0301" Nodes "the cluster has nodes"
    "Without nodes there is no traffic.

On Kubernetes, look at `kubectl get nodes`. Otherwise add a Node to the manifests of the cluster."

    AGENTS "M0302" Nodes "all agents report"
    "The node forwards traffic as before, but it gets no changes: it follows no drain, and avoids no dead node. Only second
tries save the TCP connections of its pods then. If the node itself is down, the others have moved traffic away from it.

On Kubernetes, look at `kubectl -n landbridge-system get pods -o wide`. On other hosts, look at `systemctl status
landbridge-agent`. The agent also has to reach port 2379 of the apiserver (2479 on Kubernetes)."

    AGENT_CERTIFICATES "M0303" Nodes "certificates of agents are renewed"
    "The agent renews its certificate after two thirds of its validity, and this one is older. When it has expired, the node
gets no changes any more.

The log of the agent has the reason."

    AUDIT_MODE "M0304" Nodes "policies are enforced"
    "The agent runs with --policy-audit-mode or --host-policy-audit-mode: it reports connections that policies deny,
and lets them through.

Remove the flag (chart value policyAuditMode or hostFirewall.auditMode) when the reports are as you expect."

    MAPS "M0305" Nodes "BPF maps have enough space"
    "A full map rejects new entries, or evicts connections.

Raise --map-size of the agent (chart value bpf.mapSizes). Connections stay open while the size changes."

    PATHS "M0306" Nodes "nodes reach each other"
    "The node gets no response to its probes, which take the same path as traffic of pods. New connections avoid the other
node while there are other backends.

Check that the other node runs, and that UDP port 51871 is open between the nodes. Without encryption, they need port 8472 in
both directions instead."

    MTU "M0307" Nodes "large packets arrive"
    "A network between the nodes has a smaller MTU than their interfaces. In tunnels, TCP adapts to it. Other large packets
are fragmented or lost.

Set --mtu of all agents (chart value MTU) to the smallest MTU between the nodes.
A tunnel adds 50 bytes to the packets of pods."

    NODE_SYNC "M0308" Nodes "nodes have the records of all connected clusters"
    "The node does not know all pods and services of a connected cluster yet.

This takes less than a second after a start. If it remains, look at the log of the agent."

    NODE_OBJECTS "M0309" Nodes "agents can use all objects"
    "The agent has received something that it cannot use. The message says what, and which effect this has."

    UNKNOWN_NODE "M0310" Nodes "all agents belong to a node of the cluster"
    "An agent reports under a name that no node has, so that other nodes do not know its pods.

Set --node of the agent to the name of the node, or add the node."

    DRILL "M0311" Nodes "no drill disturbs the traffic"
    "`clusterctl drill run` has injected a fault. It may be the cause of other problems.

The fault ends with the drill, or at most a minute after that program has lost its connection to the cluster."

    PATH_QUALITY "M0312" Nodes "paths between nodes are neither lossy nor slow"
    "Many probes get lost, or take longer than --max-round-trip of the agent (chart value maxRoundTrip).
Connections over such a path time out, so new ones avoid it while there are other backends.
A lossy path is used again after 20 seconds without a loss.

Look at the network between the nodes. If nearly all paths of one node are bad, look at its load and its interfaces."

    PROXY "M0313" Nodes "proxies run where pods need them"
    "Pods of the node have rules for DNS, HTTP, TLS or Kafka, but landbridge-proxy does not run. The packets that it would check
are dropped, unless another rule allows their whole port. Pods learn no addresses for toFQDNs. All other traffic goes on.

The agent tries to start the program beside its own every five seconds. Its log says why that fails."

    ENCRYPTION "M0314" Nodes "encryption works between all nodes that need it"
    "Nodes without a WireGuard session exchange no packets of pods. They never fall back to plain text.

Allow UDP port 51871 between the nodes. One of two nodes has to be reachable from the other: at its InternalIP, its
ExternalIP, or the address in its annotation landbridge.io/public-address. Both clusters need the same mode, which
`clusterctl peers` shows.

A node changes its key only when all nodes that it reaches have learned the next one. For that, their agents have to run, and
their cluster has to read the store of this one."

    XDP "M0315" Nodes "uplinks have XDP where it is required"
    "With loadBalancer.acceleration=native, each uplink should have the XDP program. This one has not. Its traffic goes on, in tc.

Another XDP program is left alone: `ip link show` names it. Many drivers need a smaller MTU, or half of their queues free
(`ethtool -L`). Restart the agent after a change. With best-effort, such an interface is no problem."

    RETURN_PATH "M0316" Nodes "the network forwards direct replies"
    "With direct server return, the node of a backend replies with the address of the service. The network drops such packets,
so clients outside get no answer from backends on other nodes than the one that they call.

Clouds check the source of packets. Switch that off for the nodes (AWS: source/destination check; Google Cloud: canIpForward;
Azure: IP forwarding; OpenStack: allowed address pairs), or use the forwarding mode snat."

    CRASHES "M0317" Nodes "the proxy and WireGuard do not crash repeatedly"
    "landbridge-proxy or landbridge-wireguard died without being asked to stop, or hung and had to be replaced. A crash of the proxy
ends all connections through it. A crash of WireGuard interrupts the encrypted traffic of the node until it is restarted.

A crash is shown for ten minutes: as a warning, or as a problem from the third one on. Upgrades and clean restarts do not count.

The usual causes are a memory limit and a node without free CPU. On Kubernetes, run `kubectl -n landbridge-system describe pod`
and `kubectl logs --previous` for the node's landbridge-proxy pod. On other hosts, run `journalctl -u landbridge-proxy -u
landbridge-wireguard`. If the agent has started the program, their logs are combined."

    GATEWAYS "M0318" Nodes "Gateways do not depend on a node without an agent"
    "The proxy of a node serves Gateways without the agent, but it cannot start again without the agent. If both are down, the node
stops answering ARP and NDP for the Gateway's address, and another node takes the address over. External load balancers see the
node's health check port closed. Connections through the failed node end.

Start the agent of the node. The address then returns to it."

    PEER_SYNC "M0401" Peers "connected clusters are synced"
    "Changes in the other cluster do not arrive. Traffic to it continues as long as its nodes respond.

Check that the apiserver of the other cluster runs, and that its port 2379 (2479 on Kubernetes) can be reached from
the apiserver of this one."

    PEER_CONFIRMED "M0402" Peers "connections are complete"
    "`clusterctl connect` was interrupted. The connection will be removed automatically.

Run `clusterctl connect` again."

    PEER_RECORDS "M0403" Peers "connected clusters publish only what they may"
    "The other cluster has published an address, an identity or a service that belongs to another cluster. The record was
refused, and has no effect.

Often the pod CIDRs have changed: run `clusterctl connect` again. For nodes in a new subnet, run
`clusterctl node-cidrs CLUSTER PEER --add CIDR`."

    PEER_DRAINS "M0404" Peers "drains of connected clusters are followed"
    "The other cluster has taken something out of service, and this one cannot read what. Its clients continue to use it.

Upgrade the apiserver of this cluster."

    PEER_CERTIFICATE "M0405" Peers "client certificates for connected clusters are renewed"
    "This cluster reads the store of the other one with a certificate that the other one signs. When it has expired, changes
do not arrive any more.

Run `clusterctl connect` again. It renews the certificate."

    PEER_ADDRESSES "M0406" Peers "connected clusters know where the store is"
    "The store of this cluster has moved, and a cluster with Cilium keeps the addresses that it was given. Its clients still
use pods that have ended.

Run `clusterctl connect` again. For an address that lasts, set clustermesh.apiserver.service.type=LoadBalancer, or
clustermesh.apiserver.publicURLs."

    RESPONSE "M0501" Mesh "all clusters respond"
    "`clusterctl` gets no response from the admin API of a cluster. That does not mean that its traffic is affected.

Check that the apiserver of the cluster runs, and that your configuration or kubeconfig leads to it."

    CONNECTED "M0502" Mesh "connections exist in both clusters"
    "One cluster has the other one as its peer, but not the other way round. Then only one of them knows the pods and services
of the other.

Run `clusterctl connect` for both."

    BACKENDS "M0503" Mesh "global services have healthy backends"
    "No cluster has a healthy backend for the service, so that connections to it fail.

Look at the pods that the selector of the service selects: `kubectl get pods -l …` in each cluster."

    SERVICE_ERRORS "M0504" Mesh "services accept their connections"
    "More than 5 % of the attempts are refused, are not answered, stall or get a server error (landbridge.io/max-errors). A connection
retry saves most connections of pods; the connections that have failed are counted separately.

`clusterctl why CLIENT SERVICE` finds the cause: a process that does not listen, or a path."

    EJECTED "M0505" Mesh "no backend is ejected"
    "A backend is ready, but refuses connections, does not answer, or accepts them and never responds. The clients that have seen
this avoid it, and try it again after a growing time.

Look at the log of the pod, and at its readiness probe. If the agent on its node is down, a policy that denies a client looks the same."

    DRAINS "M0506" Mesh "drained parts get no new connections"
    "A drained cluster, node or service still gets new connections. Do not switch it off yet.

Either a service has no other healthy backend, so that it uses the drained ones: start backends elsewhere, or undrain. Or a node
has not confirmed the drain: its agent, its apiserver, or the connection between the stores is down."

    POLICY_READABLE "M0601" Policies "policies can be read"
    "It is unknown to which pods the policy applies. The cluster continues with the last valid version. Without one, all
pods that the policy may select are isolated.

Correct the field that the message names."

    POLICY_PARTS "M0602" Policies "all parts of policies can be evaluated"
    "Landbridge does not support the part, or cannot know what it selects. Such a part allows nothing. In a rule that
denies, it denies everything.

docs/supported-fields.md lists what is supported."

    POLICY_SUBJECT "M0603" Policies "policies apply to pods"
    "The selector of the policy selects no pod of the cluster, so that the policy has no effect. Often a label is
misspelt, or the policy is in another namespace than its pods.

If the pods do not exist yet, nothing is wrong."

    POLICY_RULES "M0604" Policies "rules match traffic"
    "The rule selects no pod of any cluster, or its list is empty. A selector without a namespace selects pods in the
namespace of the policy.

If the pods do not exist yet, nothing is wrong. Otherwise correct the labels, or add a condition for
io.kubernetes.pod.namespace, or in a NetworkPolicy, a namespaceSelector."

    POLICY_COVERED "M0605" Policies "no rule repeats another one"
    "Another rule for the same pods already decides about all traffic of this rule. Rules that deny always win.

If the other rule is as intended, delete this one. Two rules that say the same make the next change harder."

    POLICY_CLUSTERS "M0606" Policies "rules include connected clusters"
    "A selector without a cluster selects pods of the policy's own cluster, as in Cilium 1.19. But connections to a global
service come from several clusters, and go to several clusters. They fail as soon as they cross clusters.

Add a condition for io.cilium.k8s.policy.cluster to the selector: {operator: Exists} selects all clusters, and {operator:
In, values: [a, b]} some of them."

    POLICY_NAMES "M0607" Policies "rules for names have a rule for DNS"
    "toFQDNs allows the addresses in the answers that a pod has got. The node sees these answers only if rules.dns allows the
query. Without such a rule, toFQDNs allows nothing.

Add an egress rule for the DNS server, with port 53, protocol ANY, and rules: {dns: [{matchPattern: '*'}]}."
}

/// Finds a check by its code, in upper or lower case.
pub fn find(code: &str) -> Option<&'static Check> {
    ALL.iter()
        .find(|check| check.code.eq_ignore_ascii_case(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_sorted() {
        assert!(ALL.is_sorted_by(|one, next| one.code < next.code && one.part <= next.part));
        assert_eq!(find("m0302"), Some(&AGENTS));
    }
}
