//! Evaluates the connections that this node has observed against changed policies, for
//! `clusterctl policy preview`.
//!
//! It computes the rule sets twice on copies of the policies, so the maps and the mesh stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Direction, Exemption, PolicySet, PolicyVerdict, identity};
use landbridge_kvstore_schema::{LocalPod, NamespacedName, Policy, RateLimits, RecordError};

use crate::mesh::Mesh;
use crate::policy::{EndpointRules, HOST, Policies, Subject};
use crate::{FirstPacket, MeshNode, PolicyLookup, PolicyName, ProxyRuleSet, Request};

/// The client or the server of a [`SeenConnection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenEndpoint {
    pub address: IpAddr,
    pub identity: u32,
}

/// A connection, or an attempt to open one.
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
    /// The policies that decide now.
    pub policies: Vec<PolicyName>,
}

/// The predicted effect of a policy change on this node, as returned by [`Mesh::preview`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    pub changes: Vec<ChangedVerdict>,
    /// Whether the change adds the node's first host firewall rules for a direction. The node has
    /// recorded few of its own connections in that direction, so the preview is incomplete.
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
    /// Whether the host firewall is enforced in a direction.
    fn has_host_rules(&self, direction: Direction) -> bool {
        let rules = self
            .policies
            .subject(&HOST)
            .and_then(|subject| self.rules.get(subject));
        rules.is_some_and(|rules| {
            let set = if direction == Direction::Egress {
                rules.egress
            } else {
                rules.ingress
            };
            set != PolicySet::NOT_ENFORCED
        })
    }
}

/// The policy subjects at the two ends of a connection. An end is `None` unless it is on this node.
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

        let compute_version = |mut policies: Policies| {
            let (rules, _) = self.rule_sets_of(&mut policies, &pods, &topology);
            let sets = rules
                .values()
                .flat_map(|rules| [rules.ingress, rules.egress]);
            let proxied = sets
                .filter_map(|set| Some((set, policies.for_proxy(set)?)))
                .collect();
            Version {
                exemptions: self.exemptions(&policies, &topology),
                policies,
                rules,
                proxied,
            }
        };
        let old_version = compute_version(self.policies.clone());
        let new_version = compute_version(new_policies);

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

    /// Returns the new verdict on a connection, or `None` if the effect stays the same.
    fn changed_verdict(
        &self,
        old_version: &Version,
        new_version: &Version,
        seen: &SeenConnection,
        ends: &LocalEnds,
    ) -> Option<Verdict> {
        let old_verdict = self.verdict(old_version, seen, ends);
        let new_verdict = self.verdict(new_version, seen, ends);

        // If the old verdict depends on an unknown DNS name, use what the node has observed.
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

    /// Returns the policy subject with the given address and identity, if it is this node or one of
    /// its pods. For a pod that has terminated, a placeholder is added to `pods`.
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

        node?
            .pod_cidrs
            .iter()
            .find(|cidr| cidr.contains(address))
            .and(self.identity_labels(identity))?;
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

    /// Returns the effect of one subject's policies on a connection, and the deciding policies.
    fn verdict_of(
        &self,
        Version {
            policies,
            rules,
            proxied,
            exemptions,
        }: &Version,
        seen: &SeenConnection,
        subject: &NamespacedName,
        direction: Direction,
    ) -> (Effect, Vec<PolicyName>) {
        let SeenConnection {
            client,
            server,
            protocol,
            port,
            ..
        } = *seen;
        let (subject_end, peer_end) = if direction == Direction::Egress {
            (client, server)
        } else {
            (server, client)
        };
        let peer = peer_end.identity;

        let packet = FirstPacket {
            source: client.address.into(),
            destination: server.address.into(),
            protocol,
            port,
        };
        if *subject == *HOST && packet.is_exempt(exemptions, self.settings.ports, direction, peer) {
            return (Effect::Allowed, Vec::new());
        }

        // An external address may match a CIDR of the new rules. That does not apply if a node has
        // replaced the address with its own.
        let is_outside = peer >= identity::FIRST_LOCAL
            || peer == identity::WORLD && !self.is_in_mesh()(peer_end.address);
        let pod = subject_end.address.into();
        let peer_address = self.address_in_policies(peer_end.address).into();
        let lookup = |peer| PolicyLookup {
            pod,
            direction,
            peer,
            peer_address,
            protocol,
            port: port.to_be_bytes(),
        };
        let explain = |peer| policies.explain(subject, &lookup(peer), self.identity_bits());
        let peer = if is_outside {
            identity::FIRST_LOCAL
        } else {
            peer
        };

        let sets = policies
            .subject(subject)
            .and_then(|subject| rules.get(subject))
            .copied()
            .unwrap_or_default();
        let set = if direction == Direction::Egress {
            sets.egress
        } else {
            sets.ingress
        };

        // A rule that requires mTLS drops peers whose cluster has no known trust domain.
        let allowed = proxied
            .get(&set)
            .and_then(|proxied| proxied.find(&lookup(peer), &[], self.identity_bits()));
        if allowed.is_some_and(|allowed| allowed.is_authenticated)
            && self.caches.proxy_rules.trust_domain(peer).is_none()
        {
            return (
                Effect::Dropped,
                explain(peer)
                    .map(|explanation| explanation.policies)
                    .unwrap_or_default(),
            );
        }

        let Some(explanation) = explain(peer) else {
            return (Effect::Allowed, Vec::new());
        };

        // If L7 rules apply, at least one of them must allow the request.
        if let Some((request, proxied)) = seen.request.as_ref().zip(proxied.get(&set)) {
            let selectors = seen
                .server_name
                .as_ref()
                .map(|name| policies.matching_selectors(set, name))
                .unwrap_or_default();
            let allowed = proxied
                .find(&lookup(peer), &selectors, self.identity_bits())
                .filter(|allowed| !allowed.everything);
            let lists: Vec<_> = allowed
                .iter()
                .flat_map(|allowed| &allowed.lists)
                .map(|index| &proxied.lists[*index])
                .collect();
            if !lists.is_empty()
                && lists
                    .iter()
                    .all(|list| request.allowed_by(&list.rules).is_none())
            {
                return (
                    Effect::Dropped,
                    lists.iter().filter_map(|list| list.policy()).collect(),
                );
            }
        }

        // DNS policies apply to egress only, and `toFQDNs` rules only to external addresses.
        let egress = if direction == Direction::Egress {
            set
        } else {
            PolicySet::default()
        };
        let allowing_policies = |selectors: Vec<u32>| {
            if !is_outside {
                return None;
            }
            selectors
                .into_iter()
                .filter_map(explain)
                .find(|explanation| explanation.verdict == Some(PolicyVerdict::Allow))
                .map(|explanation| explanation.policies)
        };
        let allows_by_default = policies.allow_by_default(subject, direction);
        let is_refused = |name: &String| {
            !allows_by_default && policies.allows_query(egress, name) == Some(false)
        };
        match (explanation.verdict, &seen.server_name) {
            (Some(PolicyVerdict::Deny), _) => (Effect::Dropped, explanation.policies),
            _ if seen.query.iter().chain(&seen.server_name).any(is_refused) => {
                (Effect::Dropped, explanation.policies)
            }
            (verdict, _) if verdict.is_some() || allows_by_default => {
                (Effect::Allowed, explanation.policies)
            }
            (_, Some(name)) => {
                let may_ask = policies.allows_query(egress, name);
                let selectors = policies.matching_selectors(egress, name);
                match allowing_policies(selectors) {
                    Some(names) if may_ask.is_some() => (Effect::Allowed, names),
                    _ => (Effect::Dropped, explanation.policies),
                }
            }
            (_, None) => match allowing_policies(policies.name_selectors(egress)) {
                Some(names) => (Effect::DependsOnName, names),
                None => (Effect::Dropped, explanation.policies),
            },
        }
    }
}
