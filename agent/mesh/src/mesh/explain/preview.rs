//! Evaluates the connections that this node has observed against changed policies, for
//! `clusterctl policy preview`.
//!
//! The old and new rule sets are computed on copies of the policies, so a preview changes neither
//! the BPF maps nor the mesh state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Direction, Exemption, PolicySet, PolicyVerdict, identity};
use landbridge_kvstore_schema::{LocalPod, NamespacedName, Policy, RateLimits, RecordError};

use crate::mesh::Mesh;
use crate::nodes::topology::Topology;
use crate::policy::{EndpointRules, HOST, Policies, Subject};
use crate::{
    FirstPacket, MeshNode, PolicyExplanation, PolicyLookup, PolicyName, ProxyRuleSet, Request,
};

/// The client or the server of a [`SeenConnection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenEndpoint {
    pub address: IpAddr,
    pub identity: u32,
}

/// A connection or connection attempt that this node has observed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenConnection {
    pub client: SeenEndpoint,
    pub server: SeenEndpoint,
    /// IP protocol number.
    pub protocol: u8,
    /// The destination port, or the message type for ICMP.
    pub port: u16,
    /// The DNS name that the client resolved to the server's address, if the node knows it.
    pub server_name: Option<String>,
    /// The name that the client has asked a DNS server for.
    pub query: Option<String>,
    /// The request that the proxy has seen on the connection.
    pub request: Option<Request>,
    /// Whether policies denied the connection, or would have denied it without audit mode.
    pub was_denied: bool,
}

/// What policies do with a connection, ordered from the least to the most restrictive effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Allowed,
    /// Only a `toFQDNs` rule could allow the connection, and the server's DNS name is unknown.
    DependsOnName,
    Dropped,
}

/// A connection whose verdict changes with the new policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedVerdict {
    /// The index of the connection in the list that was passed to [`Mesh::preview`].
    pub connection: usize,
    pub effect: Effect,
    /// Whether the ingress or the egress policies cause the verdict to change.
    pub direction: Direction,
    /// The policies that determine the connection's verdict after the policy change.
    pub policies: Vec<PolicyName>,
}

/// The predicted effect of a policy change on this node, as returned by [`Mesh::preview`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    pub changes: Vec<ChangedVerdict>,
    /// Whether the preview may miss connections of the node itself. This happens if the change
    /// turns on the host firewall for ingress or egress, because few such connections are recorded
    /// while the firewall is off.
    pub misses_host_flows: bool,
}

/// The policies before or after the change, with the rule sets that result from them.
struct Version {
    policies: Policies,
    rules: BTreeMap<Subject, EndpointRules>,
    proxied: BTreeMap<PolicySet, ProxyRuleSet>,
    exemptions: BTreeSet<Exemption>,
}

impl Version {
    /// Returns the ID of the rule set that applies to a pod or to the node in one direction.
    fn rule_set(&self, subject: &NamespacedName, direction: Direction) -> Option<PolicySet> {
        let rules = self.rules.get(self.policies.subject(subject)?)?;
        Some(match direction {
            Direction::Ingress => rules.ingress,
            Direction::Egress => rules.egress,
        })
    }

    /// Whether the host firewall is enforced in a direction.
    fn has_host_rules(&self, direction: Direction) -> bool {
        self.rule_set(&HOST, direction)
            .is_some_and(|set| set != PolicySet::NOT_ENFORCED)
    }
}

/// The evaluation of one observed connection against the policies at one of its ends.
struct Evaluation<'a> {
    version: &'a Version,
    seen: &'a SeenConnection,
    /// The pod or node whose policies are evaluated.
    subject: &'a NamespacedName,
    set: PolicySet,
    lookup: PolicyLookup,
    /// Whether the other end of the connection is outside the mesh.
    is_peer_external: bool,
    identity_bits: u32,
}

impl Evaluation<'_> {
    /// Evaluates the connection against the L3 and L4 rules. `peer` stands for the other end: it is
    /// a security identity, or the number that the rules use for a `toFQDNs` selector.
    fn explain(&self, peer: u32) -> Option<PolicyExplanation> {
        let lookup = PolicyLookup {
            peer,
            ..self.lookup
        };
        self.version
            .policies
            .explain(self.subject, &lookup, self.identity_bits)
    }

    /// Whether a policy rule requires mTLS for the connection.
    fn requires_mtls(&self) -> bool {
        self.version
            .proxied
            .get(&self.set)
            .and_then(|proxied| proxied.find(&self.lookup, &[], self.identity_bits))
            .is_some_and(|allowed| allowed.requires_mtls)
    }

    /// Returns the L7 policies that apply to the observed request if none of them allows it.
    fn policies_denying_request(&self) -> Option<Vec<PolicyName>> {
        let request = self.seen.request.as_ref()?;
        let proxied = self.version.proxied.get(&self.set)?;
        let selectors = self
            .seen
            .server_name
            .as_ref()
            .map_or_default(|name| self.version.policies.matching_selectors(self.set, name));
        let allowed = proxied
            .find(&self.lookup, &selectors, self.identity_bits)
            .filter(|allowed| !allowed.everything)?;

        let lists: Vec<_> = allowed
            .lists
            .iter()
            .map(|index| &proxied.lists[*index])
            .collect();
        let is_denied = !lists.is_empty()
            && lists
                .iter()
                .all(|list| request.allowed_by(&list.rules).is_none());
        is_denied.then(|| lists.iter().filter_map(|list| list.policy()).collect())
    }

    /// Returns the policies that allow the connection through one of the given `toFQDNs` selectors.
    /// These selectors match only addresses outside the mesh.
    fn policies_allowing_name(&self, selectors: Vec<u32>) -> Option<Vec<PolicyName>> {
        if !self.is_peer_external {
            return None;
        }
        selectors
            .into_iter()
            .filter_map(|selector| self.explain(selector))
            .find(|explanation| explanation.verdict == Some(PolicyVerdict::Allow))
            .map(|explanation| explanation.policies)
    }

    /// Combines the verdict of the L3 and L4 rules with the DNS policies. Returns the effect on the
    /// connection and the policies that cause it.
    fn effect_with_dns_policies(
        &self,
        explanation: PolicyExplanation,
    ) -> (Effect, Vec<PolicyName>) {
        let policies = &self.version.policies;
        let direction = self.lookup.direction;
        // DNS policies apply only to egress traffic, so consult no rule set for ingress.
        let egress_set = if direction == Direction::Egress {
            self.set
        } else {
            PolicySet::default()
        };

        let allows_by_default = policies.allow_by_default(self.subject, direction);
        let mut dns_names = self.seen.query.iter().chain(&self.seen.server_name);
        let is_query_refused = !allows_by_default
            && dns_names.any(|name| policies.allows_query(egress_set, name) == Some(false));
        if explanation.verdict == Some(PolicyVerdict::Deny) || is_query_refused {
            return (Effect::Dropped, explanation.policies);
        }
        if explanation.verdict.is_some() || allows_by_default {
            return (Effect::Allowed, explanation.policies);
        }

        // No L3 or L4 rule matches, so only a `toFQDNs` rule can still allow the connection.
        let Some(name) = &self.seen.server_name else {
            return match self.policies_allowing_name(policies.name_selectors(egress_set)) {
                Some(names) => (Effect::DependsOnName, names),
                None => (Effect::Dropped, explanation.policies),
            };
        };

        // A `toFQDNs` rule works only if the pod also has a rule for DNS queries, because the node
        // learns a name's addresses from the DNS traffic that such a rule sends through the proxy.
        let has_dns_rules = policies.allows_query(egress_set, name).is_some();
        match self.policies_allowing_name(policies.matching_selectors(egress_set, name)) {
            Some(names) if has_dns_rules => (Effect::Allowed, names),
            _ => (Effect::Dropped, explanation.policies),
        }
    }
}

/// The pod or node at each end of a connection. An end is `None` unless it is on this node.
struct LocalEnds {
    client: Option<NamespacedName>,
    server: Option<NamespacedName>,
}

/// The verdict on a connection, with the direction and the policies that decide it.
struct Verdict {
    effect: Effect,
    direction: Direction,
    policies: Vec<PolicyName>,
}

impl Mesh {
    /// Returns the connections whose verdict on this node would change if the given policy records
    /// were applied. A record without a value deletes the policy.
    ///
    /// # Errors
    /// [`RecordError`] if a record cannot be read.
    pub fn preview(
        &self,
        records: &[(NamespacedName, Option<Vec<u8>>)],
        connections: &[SeenConnection],
    ) -> Result<Preview, RecordError> {
        let topology = self.current_topology();
        let node = self.this_node();
        let mut pods = self.records.last_pods.clone();
        let mut subject = |end: SeenEndpoint| {
            self.subject_at(end.address, end.identity, node.as_ref(), &mut pods)
        };
        let local_ends: Vec<_> = connections
            .iter()
            .map(|seen| LocalEnds {
                client: subject(seen.client),
                server: subject(seen.server),
            })
            .collect();

        let mut new_policies = self.policies.clone();
        for (name, value) in records {
            new_policies.apply(
                name.clone(),
                &Policy::key(name).to_string(),
                value.as_deref(),
            )?;
        }

        let old_version = self.compile_version(self.policies.clone(), &pods, topology);
        let new_version = self.compile_version(new_policies, &pods, topology);

        let mut changes = Vec::new();
        for (index, (seen, ends)) in connections.iter().zip(&local_ends).enumerate() {
            if let Some(verdict) = self.changed_verdict(&old_version, &new_version, seen, ends) {
                changes.push(ChangedVerdict {
                    connection: index,
                    effect: verdict.effect,
                    direction: verdict.direction,
                    policies: verdict.policies,
                });
            }
        }

        let misses_host_flows =
            [Direction::Ingress, Direction::Egress]
                .into_iter()
                .any(|direction| {
                    new_version.has_host_rules(direction) && !old_version.has_host_rules(direction)
                });
        Ok(Preview {
            changes,
            misses_host_flows,
        })
    }

    /// Computes the rule sets and host firewall exemptions for the old or new policies of a preview.
    fn compile_version(
        &self,
        mut policies: Policies,
        pods: &BTreeMap<NamespacedName, LocalPod>,
        topology: &Topology,
    ) -> Version {
        let (rules, _) = self.rule_sets_of(&mut policies, pods, topology);
        let sets = rules
            .values()
            .flat_map(|rules| [rules.ingress, rules.egress]);
        let proxied = sets
            .filter_map(|set| Some((set, policies.for_proxy(set)?)))
            .collect();
        Version {
            exemptions: self.exemptions(&policies, topology),
            policies,
            rules,
            proxied,
        }
    }

    /// Returns a connection's verdict under the new policies, or `None` if the old policies have the
    /// same effect.
    fn changed_verdict(
        &self,
        old_version: &Version,
        new_version: &Version,
        seen: &SeenConnection,
        ends: &LocalEnds,
    ) -> Option<Verdict> {
        let old_verdict = self.verdict(old_version, seen, ends);
        let new_verdict = self.verdict(new_version, seen, ends);

        // A `toFQDNs` rule cannot be evaluated if the server's DNS name is unknown. For the old
        // policies, use the verdict that the node actually gave the connection instead.
        let old_effect = match old_verdict.effect {
            Effect::DependsOnName if seen.was_denied => Effect::Dropped,
            Effect::DependsOnName => Effect::Allowed,
            effect => effect,
        };
        if [old_verdict.effect, old_effect].contains(&new_verdict.effect) {
            return None;
        }
        if new_verdict.effect != Effect::Allowed {
            return Some(new_verdict);
        }

        // For a newly allowed connection, report the policies of the end that used to deny it.
        let direction = old_verdict.direction;
        let subject = if direction == Direction::Ingress {
            ends.server.as_ref()?
        } else {
            ends.client.as_ref()?
        };
        let (_, policies) = self.verdict_of(new_version, seen, subject, direction);
        Some(Verdict {
            effect: Effect::Allowed,
            direction,
            policies,
        })
    }

    /// Returns the name of the local pod at `address`, or a reserved name for this node itself, so
    /// that its policies can be looked up. Returns `None` for anything else. For a terminated pod,
    /// a placeholder is added to `pods`.
    fn subject_at(
        &self,
        address: IpAddr,
        identity: u32,
        node: Option<&MeshNode>,
        pods: &mut BTreeMap<NamespacedName, LocalPod>,
    ) -> Option<NamespacedName> {
        if identity == identity::HOST {
            return Some(HOST.clone());
        }

        let running_pod = self
            .observed
            .endpoints
            .get(&address)
            .map(|endpoint| &endpoint.pod);
        if let Some(pod) =
            running_pod.filter(|pod| pods.get(pod).is_some_and(|pod| pod.identity == identity))
        {
            return Some(pod.clone());
        }

        // An address in this node's pod CIDRs belonged to a pod that has terminated. Its policies
        // can still be evaluated if the labels of its identity are known.
        let is_local_address = node?.pod_cidrs().any(|cidr| cidr.contains(address));
        if !is_local_address || self.identity_labels(identity).is_none() {
            return None;
        }

        let name = NamespacedName::new("ended.pods", &identity.to_string()).ok()?;
        pods.entry(name.clone()).or_insert_with(|| LocalPod {
            node: self.local.node.clone(),
            identity,
            uid: String::new(),
            host_ports: Vec::new(),
            rate_limits: RateLimits::default(),
            named_ports: Vec::new(),
            labels: BTreeMap::new(),
        });
        Some(name)
    }

    /// Evaluates the ends of a connection that are on this node, and returns the stricter verdict.
    fn verdict(
        &self,
        version: &Version,
        seen: &SeenConnection,
        LocalEnds { client, server }: &LocalEnds,
    ) -> Verdict {
        let allowed = Verdict {
            effect: Effect::Allowed,
            direction: Direction::Egress,
            policies: Vec::new(),
        };

        // A node can always reach its own pods, and a pod can always reach itself.
        let is_hairpin = seen.client.address == seen.server.address;
        if server.is_some() && (seen.client.identity == identity::HOST || is_hairpin) {
            return allowed;
        }

        let verdicts = [(server, Direction::Ingress), (client, Direction::Egress)]
            .into_iter()
            .filter_map(|(subject, direction)| {
                let (effect, policies) =
                    self.verdict_of(version, seen, subject.as_ref()?, direction);
                Some(Verdict {
                    effect,
                    direction,
                    policies,
                })
            });
        verdicts
            .max_by_key(|verdict| verdict.effect)
            .unwrap_or(allowed)
    }

    /// Evaluates a connection against the policies of `subject`, the pod or node at one of its ends.
    /// Returns the effect on the connection and the policies that cause it.
    fn verdict_of(
        &self,
        version: &Version,
        seen: &SeenConnection,
        subject: &NamespacedName,
        direction: Direction,
    ) -> (Effect, Vec<PolicyName>) {
        if *subject == *HOST && self.is_exempt_from_host_firewall(version, seen, direction) {
            return (Effect::Allowed, Vec::new());
        }

        let evaluation = self.prepare_evaluation(version, seen, subject, direction);
        let peer = evaluation.lookup.peer;
        let explanation = evaluation.explain(peer);

        // If a rule requires mTLS but the trust domain of the other end's cluster is unknown, that
        // end cannot be authenticated and the connection is dropped.
        if evaluation.requires_mtls() && self.caches.proxy_rules.trust_domain(peer).is_none() {
            let policies = explanation.map(|explanation| explanation.policies);
            return (Effect::Dropped, policies.unwrap_or_default());
        }

        let Some(explanation) = explanation else {
            // No policy selects the pod or node in this direction, so the connection is allowed.
            return (Effect::Allowed, Vec::new());
        };
        if let Some(policies) = evaluation.policies_denying_request() {
            return (Effect::Dropped, policies);
        }
        evaluation.effect_with_dns_policies(explanation)
    }

    /// Whether the host firewall lets a connection pass regardless of the host policies.
    fn is_exempt_from_host_firewall(
        &self,
        version: &Version,
        seen: &SeenConnection,
        direction: Direction,
    ) -> bool {
        let packet = FirstPacket {
            source: seen.client.address.into(),
            destination: seen.server.address.into(),
            protocol: seen.protocol,
            port: seen.port,
        };
        let peer = match direction {
            Direction::Ingress => seen.client.identity,
            Direction::Egress => seen.server.identity,
        };
        packet.is_exempt(&version.exemptions, self.settings.ports, direction, peer)
    }

    /// Builds the policy lookup for a connection from the point of view of `subject`, which is the
    /// client for egress and the server for ingress.
    fn prepare_evaluation<'a>(
        &self,
        version: &'a Version,
        seen: &'a SeenConnection,
        subject: &'a NamespacedName,
        direction: Direction,
    ) -> Evaluation<'a> {
        let (subject_end, peer_end) = match direction {
            Direction::Ingress => (seen.server, seen.client),
            Direction::Egress => (seen.client, seen.server),
        };

        // If the other end is outside the mesh, evaluate it by its IP instead of its recorded
        // identity, because the new rules may have a matching CIDR. That is impossible if a node
        // has hidden the real IP by masquerading.
        let is_peer_external = peer_end.identity >= identity::FIRST_LOCAL
            || peer_end.identity == identity::WORLD && !self.is_in_mesh()(peer_end.address);
        let peer = if is_peer_external {
            identity::FIRST_LOCAL
        } else {
            peer_end.identity
        };

        Evaluation {
            version,
            seen,
            subject,
            set: version.rule_set(subject, direction).unwrap_or_default(),
            lookup: PolicyLookup {
                pod: subject_end.address.into(),
                direction,
                peer,
                peer_address: self.address_in_policies(peer_end.address).into(),
                protocol: seen.protocol,
                port: seen.port.to_be_bytes(),
            },
            is_peer_external,
            identity_bits: self.identity_bits(),
        }
    }
}
