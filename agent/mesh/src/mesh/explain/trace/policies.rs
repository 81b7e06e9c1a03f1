//! Explains the policy verdict on a traced connection, and suggests a rule that would allow it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_bpf_maps::{Direction, Endpoint, Reason, identity};
use landbridge_bpf_verdict::identity::is_cluster_only;
use landbridge_bpf_verdict::packet::protocol::{SCTP, TCP, UDP};
use landbridge_kvstore_schema::{CLUSTER_LABEL, LabelExpression, Labels, NamespacedName, Tier};

use super::{FirstPacket, LiveMaps, Obstacle, Step, StepKind};
use crate::policy::{HOST, NAMESPACE_LABEL, is_of_namespace, port_text};
use crate::{DecidingRule, Mesh, PolicyExplanation, PolicyLookup, PolicyName};

/// A rule that would allow a connection. It selects only pods that policies already restrict, so
/// that adding it does not isolate any other pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingRule {
    /// Whether the suggested rule is an ingress or an egress rule of the pods that it selects.
    pub direction: Direction,
    pub cluster: String,
    pub namespace: String,
    /// The labels of the pods that the suggested policy rule applies to.
    pub labels: BTreeMap<String, String>,
    /// The label expressions that a pod must match, in addition to `labels`, for the suggested
    /// policy rule to apply to it.
    pub expressions: Vec<LabelExpression>,
    pub peer: MissingPeer,
    /// IP protocol number: TCP or UDP.
    pub protocol: u8,
    pub port: u16,
}

/// The peer that a suggested [`MissingRule`] would allow traffic from or to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingPeer {
    Pods {
        cluster: String,
        namespace: String,
        labels: BTreeMap<String, String>,
    },
    Address(IpAddr),
}

impl Mesh {
    /// Returns a failed trace step if the connection is blocked because the pod has a reused IP,
    /// which the node at the other end may still attribute to an earlier pod.
    fn fence_step(
        &self,
        pod: &NamespacedName,
        endpoint: &Endpoint,
        direction: Direction,
        packet: &FirstPacket,
    ) -> Option<Step> {
        let (kind, peer) = match direction {
            Direction::Ingress => (StepKind::Ingress, packet.source),
            Direction::Egress => (StepKind::Egress, packet.destination),
        };
        let problem = self
            .fence_towards(pod, endpoint.interface, peer.into())?
            .to_string();

        let (text, advice) = problem.split_once(": ")?;
        Some(Step::failed(
            kind,
            Some(Reason::REUSED_ADDRESS),
            text.to_owned(),
            advice,
        ))
    }

    /// Checks the host policies. Returns `None` if no host policy selects the node.
    pub(super) fn host_step(
        &self,
        maps: &impl LiveMaps,
        direction: Direction,
        packet: &FirstPacket,
        peer: u32,
    ) -> Option<Step> {
        let host = maps.endpoint(&Endpoint::HOST_KEY)?;
        if packet.is_exempt(&self.hosts.exemptions, self.settings.ports, direction, peer) {
            let kind = if direction == Direction::Ingress {
                StepKind::Ingress
            } else {
                StepKind::Egress
            };
            return Some(Step::passed(
                kind,
                "no host policy can deny it, because the node needs it".to_owned(),
            ));
        }
        Some(self.policy_step(maps, &HOST, &host, direction, packet, peer))
    }

    /// Returns the name of a pod, or of this node, as shown in trace messages.
    fn subject_name(&self, pod: &NamespacedName) -> String {
        if *pod == *HOST {
            format!("node {}", self.local.node)
        } else {
            pod.to_string()
        }
    }

    /// Checks a packet against a local pod's policies, and describes the verdict as a trace step.
    /// `peer` is the security identity of the other end of the connection.
    pub(super) fn policy_step(
        &self,
        maps: &impl LiveMaps,
        pod: &NamespacedName,
        endpoint: &Endpoint,
        direction: Direction,
        packet: &FirstPacket,
        peer: u32,
    ) -> Step {
        if let Some(step) = self.fence_step(pod, endpoint, direction, packet) {
            return step;
        }

        let kind = if direction == Direction::Ingress {
            StepKind::Ingress
        } else {
            StepKind::Egress
        };
        let (pod_ip, peer_ip) = match direction {
            Direction::Ingress => (packet.destination, packet.source),
            Direction::Egress => (packet.source, packet.destination),
        };
        let lookup = PolicyLookup {
            pod: pod_ip,
            direction,
            peer,
            peer_address: self.address_in_policies(peer_ip.into()).into(),
            protocol: packet.protocol,
            port: packet.port.to_be_bytes(),
        };
        let explanation = self.explain_policy(&lookup);
        let is_selected = explanation.is_some();
        let explanation = explanation.unwrap_or_default();

        let names = deciders(&explanation);
        let passed_on = explanation
            .passed_by
            .as_ref()
            .map_or_default(|rule| format!("; {rule} has passed it on"));
        let is_from_node = direction == Direction::Ingress && peer == identity::HOST;
        let subject = self.subject_name(pod);
        match packet.check(maps, endpoint, direction, peer, self.identity_bits()) {
            Ok(_) if is_from_node => Step::passed(
                kind,
                format!("{subject} always accepts connections of its own node"),
            ),
            Ok(passes_by_audit) if passes_by_audit => Step::passed(
                kind,
                format!("{names} deny it, but audit mode lets it through"),
            ),
            Ok(_) if !is_selected => Step::passed(
                kind,
                format!("no policy restricts {} of {subject}", kind.name()),
            ),
            Ok(_) if explanation.verdict.is_none() => Step::passed(
                kind,
                format!("allowed, because no rule denies it{passed_on}"),
            ),
            Ok(_) => Step::passed(kind, format!("allowed by {names}{passed_on}")),
            Err(reason) => {
                let (text, obstacle) = self.denial(pod, &lookup, reason, explanation);
                Step {
                    kind,
                    text: text + &passed_on,
                    obstacle: Some(obstacle),
                }
            }
        }
    }

    /// Returns the `toFQDNs` selector that allows a packet to the external host `name`. Returns
    /// `None` if there is no such selector, or if other rules already decide the packet's verdict.
    fn allowing_name_selector(
        &self,
        maps: &impl LiveMaps,
        endpoint: &Endpoint,
        packet: &FirstPacket,
        name: &str,
        peer: u32,
    ) -> Option<u32> {
        // Evaluate the egress policies for a destination identity. `Ok(false)` means that they
        // allow the packet, and `Ok(true)` that it passes only because of audit mode.
        let check = |peer| {
            packet.check(
                maps,
                endpoint,
                Direction::Egress,
                peer,
                self.identity_bits(),
            )
        };
        let is_external = peer == identity::WORLD || peer >= identity::FIRST_LOCAL;
        let needs_selector =
            is_external && matches!(check(peer), Err(Reason::POLICY_DENIED) | Ok(true));
        if !needs_selector {
            return None;
        }

        self.policies
            .matching_selectors(endpoint.egress, name)
            .into_iter()
            .find(|selector| check(*selector) == Ok(false))
    }

    /// Checks whether a pod's DNS policies let it resolve `name`. Also returns the destination
    /// identity for the egress policy check: that of a `toFQDNs` selector if the connection is only
    /// allowed by name, and otherwise the given identity `peer`.
    pub(super) fn name_step(
        &self,
        maps: &impl LiveMaps,
        pod: &NamespacedName,
        endpoint: &Endpoint,
        packet: &FirstPacket,
        name: &str,
        peer: u32,
    ) -> (u32, Option<Step>) {
        let may_ask = self.policies.allows_query(endpoint.egress, name);
        let selector = self.allowing_name_selector(maps, endpoint, packet, name, peer);

        let advice = format!("allow {name} in rules.dns of the egress rule for the DNS server");
        let step = match may_ask {
            Some(true) => Some(Step::passed(
                StepKind::Dns,
                format!("{pod} may ask for {name}"),
            )),
            Some(false) if endpoint.flags & Endpoint::AUDIT != 0 => Some(Step::passed(
                StepKind::Dns,
                format!("no DNS rule allows {name}, but audit mode lets it through"),
            )),
            Some(false) => Some(Step::failed(
                StepKind::Dns,
                None,
                format!("no DNS rule allows {pod} to ask for {name}"),
                advice,
            )),
            // Without DNS rules, the node does not learn which IPs the pod resolves. Report that as
            // a failure only if the connection depends on a `toFQDNs` rule.
            None => selector.map(|_| {
                let text = format!(
                    "{pod} has no DNS rule, so the node does not learn the addresses of {name}"
                );
                Step::failed(StepKind::Dns, None, text, advice)
            }),
        };
        (selector.unwrap_or(peer), step)
    }

    /// Explains why policies deny a traced connection. Returns the message for the user, and the
    /// responsible policies with advice. A missing allow rule is reported only if there is no other
    /// cause, such as a deny rule or an invalid policy.
    fn denial(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        reason: Reason,
        explanation: PolicyExplanation,
    ) -> (String, Obstacle) {
        let local = &self.local.cluster;
        let subject = self.subject_name(pod);
        let names = deciders(&explanation);
        let policies = explanation.policies;
        let obstacle = |policies: Vec<PolicyName>, advice: String| Obstacle {
            reason: Some(reason),
            policies,
            advice,
            ..Obstacle::default()
        };

        // Only pods have certificates, whichever rule allows the connection.
        if reason == Reason::AUTHENTICATION_REQUIRED {
            let advice = format!("select only pods in the authentication rules of cluster {local}");
            let text =
                format!("{subject} requires mTLS at this port, and only pods have certificates");
            return (text, obstacle(policies, advice));
        }

        if policies.is_empty() {
            let text =
                format!("the node does not know the labels of {pod} yet, and blocks it until then");
            return (
                text,
                obstacle(policies, format!("clusterctl status {local}")),
            );
        }

        let unusable = self.policies.unusable(pod);
        if !unusable.is_empty() {
            let text = format!(
                "{} cannot be evaluated, and therefore blocks {subject}",
                list(&unusable)
            );
            let advice = format!("clusterctl status {local} lists the reason");
            return (text, obstacle(unusable, advice));
        }

        // A policy that exceeds a resource quota of its namespace allows nothing, even if it has a
        // rule for this connection. Report the quota instead of suggesting a new rule.
        let refused = self.policies.refused(pod);
        if let Some(policy) = refused.iter().find(|policy| policies.contains(policy)) {
            let text =
                format!("{policy} exceeds a budget of its namespace, and therefore allows nothing");
            let advice = format!("clusterctl status {local} names the budget");
            return (text, obstacle(policies, advice));
        }

        if let Some((text, advice)) = self.uncopied_pod(pod, lookup, &names) {
            return (text, obstacle(policies, advice));
        }

        if let Some(rule) = &explanation.decided_by {
            let (text, advice) = self.denial_by_tier(rule, pod);
            return (text, obstacle(policies, advice));
        }

        if reason == Reason::POLICY_DENIED_BY_DENYLIST {
            let advice = format!(
                "a deny rule takes precedence over all other rules: change {names} in cluster {local}"
            );
            return (format!("denied by {names}"), obstacle(policies, advice));
        }

        let peer_address = IpAddr::from(lookup.peer_address);
        if self.is_left_out(peer_address) {
            let text = format!(
                "BPF map ipcache has no room for {peer_address}, so rules that select pods do not match it, and no other rule allows it"
            );
            let advice = format!(
                "if a rule should allow this pod, {}",
                self.map_size_advice("ipcache")
            );
            return (text, obstacle(policies, advice));
        }

        self.default_denial(pod, lookup, reason, policies)
    }

    /// Returns an explanation and advice for a connection that a `ClusterNetworkPolicy` denies.
    fn denial_by_tier(&self, rule: &DecidingRule, pod: &NamespacedName) -> (String, String) {
        let local = &self.local.cluster;
        if rule.fails_closed {
            let text = format!(
                "denied by {rule}, because the node lacks the records to tell whether the rule passes it"
            );
            return (text, format!("clusterctl status {local}"));
        }

        let policy = &rule.policy.name;
        let advice = match rule.tier {
            Tier::Admin => format!(
                "no policy of a namespace can override the Admin tier: add an Accept or Pass rule before this rule of {policy} in cluster {local}"
            ),
            Tier::Baseline => format!(
                "a NetworkPolicy that selects {pod} replaces the Baseline tier: write one, or change {policy} in cluster {local}"
            ),
        };
        (format!("denied by {rule}"), advice)
    }

    /// Returns an explanation and advice if the `policies` of `pod` deny a remote pod, and the store
    /// cannot copy the records that they need. With these records, the verdict might differ.
    fn uncopied_pod(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        policies: &str,
    ) -> Option<(String, String)> {
        if !self.is_unread_pod(lookup.peer) {
            return None;
        }

        let (cluster, _) = self.records.peers.iter().find(|(_, peer)| {
            let id = peer.records.id();
            id.is_some_and(|id| u32::from(id.get()) == lookup.peer >> self.identity_bits())
        })?;
        let obstacle = self.obstacle_to_policies(cluster, &pod.namespace)?;

        let address = IpAddr::from(lookup.peer_address);
        let text = format!(
            "denied by {policies}, because the node cannot learn which pod of cluster {cluster} has {address}"
        );
        Some((text, obstacle.advice(&self.local.cluster, cluster)))
    }

    /// Explains that a connection is denied because no rule allows it. The result includes the rule
    /// that comes closest to matching, and a suggested rule that would allow the connection.
    fn default_denial(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        reason: Reason,
        policies: Vec<PolicyName>,
    ) -> (String, Obstacle) {
        let local = &self.local.cluster;
        let subject = self.subject_name(pod);
        let direction = if lookup.direction == Direction::Ingress {
            "ingress"
        } else {
            "egress"
        };
        let names = list(&policies);

        let labels = self.identity_labels(lookup.peer);
        let shift = self.identity_bits();
        let text = if is_cluster_only(lookup.peer, shift) {
            let cluster = self.cluster_name(lookup.peer >> shift);
            let address = IpAddr::from(lookup.peer_address);
            format!(
                "no rule allows it: the node knows only that {address} is in cluster {cluster}, and not which pod it is"
            )
        } else {
            format!(
                "no rule allows it: {names} {} {direction} of {subject}",
                if policies.len() == 1 {
                    "restricts"
                } else {
                    "restrict"
                }
            )
        };

        let missing_rule = self.missing_rule(pod, lookup, labels);
        let obstacle = Obstacle {
            policies,
            nearest: self.policies.nearest_rule(pod, lookup, labels, local),
            missing_rule,
            reason: Some(reason),
            advice: format!(
                "allow it in cluster {local}: {}",
                port_text(lookup.protocol, port(lookup))
            ),
        };
        (text, obstacle)
    }

    /// Returns the rule that would allow a connection, or `None` if a Kubernetes policy alone
    /// cannot allow it.
    fn missing_rule(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        peer: Option<&Labels>,
    ) -> Option<MissingRule> {
        const PROTOCOLS_WITH_PORTS: [u8; 3] = [TCP, UDP, SCTP];

        let record = self
            .records
            .last_pods
            .get(pod)
            .or_else(|| self.records.pods.get(pod))?;
        let labels = self.identity_labels(record.identity)?;
        let value =
            |labels: &Labels, key: &str| labels.get(key).map(|label| label.value().to_owned());
        let peer = match peer {
            Some(labels) => MissingPeer::Pods {
                cluster: value(labels, CLUSTER_LABEL)?,
                namespace: value(labels, NAMESPACE_LABEL)?,
                labels: own_labels(labels),
            },
            None => MissingPeer::Address(lookup.peer_address.into()),
        };

        let expressions = self.policies.restriction(pod, lookup.direction)?;
        PROTOCOLS_WITH_PORTS
            .contains(&lookup.protocol)
            .then(|| MissingRule {
                direction: lookup.direction,
                cluster: self.local.cluster.to_string(),
                namespace: pod.namespace.to_string(),
                labels: own_labels(labels),
                expressions,
                peer,
                protocol: lookup.protocol,
                port: port(lookup),
            })
    }
}

const fn port(lookup: &PolicyLookup) -> u16 {
    u16::from_be_bytes(lookup.port)
}

/// The labels that a pod has from its own manifest.
fn own_labels(labels: &Labels) -> BTreeMap<String, String> {
    let pod_labels = labels
        .iter()
        .filter(|label| label.source() == "k8s" && !is_of_namespace(label.key()));
    pod_labels
        .map(|label| (label.key().to_owned(), label.value().to_owned()))
        .collect()
}

/// Names the rule or the policies that have decided about a connection.
fn deciders(explanation: &PolicyExplanation) -> String {
    match &explanation.decided_by {
        Some(rule) => rule.to_string(),
        None => list(&explanation.policies),
    }
}

fn list(policies: &[PolicyName]) -> String {
    policies
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
