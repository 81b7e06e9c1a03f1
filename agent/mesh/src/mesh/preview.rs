//! Runs connections that this node has seen against changed policies, for `clusterctl policy preview`.
//!
//! It computes the rule sets twice on copies of the policies, so the maps and the mesh stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Direction, Exemption, PolicySet, PolicyVerdict, identity};
use landbridge_kvstore_schema::{LocalPod, NamespacedName, Policy, RateLimits, RecordError};

use super::Mesh;
use crate::policy::{EndpointRules, HOST, Policies, Subject};
use crate::{FirstPacket, MeshNode, PolicyLookup, PolicyName, ProxyRuleSet, Request};

/// A connection, or an attempt to open one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenConnection {
    /// Address and identity.
    pub client: (IpAddr, u32),
    pub server: (IpAddr, u32),
    /// IP protocol number.
    pub protocol: u8,
    /// For ICMP, the type.
    pub port: u16,
    /// The name for which DNS has told the client the address of the server, if the node knows it.
    pub server_name: Option<String>,
    /// The name that the client has asked a DNS server for.
    pub query: Option<String>,
    /// The request that the proxy has seen on it.
    pub request: Option<Request>,
    /// Whether policies have denied it, even in audit mode.
    pub was_denied: bool,
}

/// What policies do with a connection. The worse one is larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Allowed,
    /// Only `toFQDNs` could allow it, and the name of the server is unknown.
    DependsOnName,
    Dropped,
}

/// A connection with another verdict than before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedVerdict {
    /// Its index.
    pub connection: usize,
    pub effect: Effect,
    /// The side whose policies make the difference.
    pub direction: Direction,
    /// The policies that decide now.
    pub policies: Vec<PolicyName>,
}

/// Result of [`Mesh::preview`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    pub changes: Vec<ChangedVerdict>,
    /// The change brings the node's first rules for a direction. It has seen few of its own connections in that one.
    pub misses_host_flows: bool,
}

/// Policies with their rule sets.
struct Version {
    policies: Policies,
    rules: BTreeMap<Subject, EndpointRules>,
    proxied: BTreeMap<PolicySet, ProxyRuleSet>,
    exemptions: BTreeSet<Exemption>,
}

impl Mesh {
    /// Returns the connections whose verdict on this node changes with these records of policies. `None` deletes one.
    ///
    /// # Errors
    /// [`RecordError`] if a record cannot be read.
    pub fn preview(
        &self,
        records: &[(NamespacedName, Option<Vec<u8>>)],
        connections: &[SeenConnection],
    ) -> Result<Preview, RecordError> {
        let (topology, node, mut pods) = (
            self.current_topology(),
            self.this_node(),
            self.last_pods.clone(),
        );
        let mut subject = |end| self.subject_at(end, node.as_ref(), &mut pods);
        let sides: Vec<_> = connections
            .iter()
            .map(|seen| [subject(seen.client), subject(seen.server)])
            .collect();
        let mut changed = self.policies.clone();
        for (name, value) in records {
            changed.apply(
                name.clone(),
                &Policy::key(name).to_string(),
                value.as_deref(),
            )?;
        }
        let [before, after] = [self.policies.clone(), changed].map(|mut policies| {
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
        });
        let changes =
            connections
                .iter()
                .zip(&sides)
                .enumerate()
                .filter_map(|(connection, (seen, sides))| {
                    let [(old, old_side, _), (effect, side, policies)] =
                        [&before, &after].map(|version| self.verdict(version, seen, sides));
                    let observed = if seen.was_denied {
                        Effect::Dropped
                    } else {
                        Effect::Allowed
                    };
                    let was = if old == Effect::DependsOnName {
                        observed
                    } else {
                        old
                    };
                    if effect == old || effect == was {
                        return None;
                    }
                    if effect != Effect::Allowed {
                        return Some(ChangedVerdict {
                            connection,
                            effect,
                            direction: side,
                            policies,
                        });
                    }
                    let subject = sides[usize::from(old_side == Direction::Ingress)].as_ref()?;
                    let (_, policies) = self.verdict_of(&after, seen, subject, old_side);
                    Some(ChangedVerdict {
                        connection,
                        effect,
                        direction: old_side,
                        policies,
                    })
                });
        let [had_rules, has_rules] = [&before, &after].map(|version| {
            let rules = version
                .policies
                .subject(&HOST)
                .and_then(|subject| version.rules.get(subject));
            rules.map_or([false; 2], |rules| {
                [rules.ingress, rules.egress].map(|set| set != PolicySet::NOT_ENFORCED)
            })
        });
        let misses_host_flows = has_rules
            .into_iter()
            .zip(had_rules)
            .any(|(has, had)| has && !had);
        Ok(Preview {
            changes: changes.collect(),
            misses_host_flows,
        })
    }

    /// Returns the pod or node with an address and identity, if it is on this node. Adds a pod that has ended to `pods`.
    fn subject_at(
        &self,
        (address, identity): (IpAddr, u32),
        node: Option<&MeshNode>,
        pods: &mut BTreeMap<NamespacedName, LocalPod>,
    ) -> Option<NamespacedName> {
        if identity == identity::HOST {
            return Some(HOST.clone());
        }
        let running = self.endpoints.get(&address).map(|endpoint| &endpoint.pod);
        if let Some(pod) =
            running.filter(|pod| pods.get(pod).is_some_and(|pod| pod.identity == identity))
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

    /// Returns the worse verdict of the sides that are on this node.
    fn verdict(
        &self,
        version: &Version,
        seen: &SeenConnection,
        [client, server]: &[Option<NamespacedName>; 2],
    ) -> (Effect, Direction, Vec<PolicyName>) {
        let allowed = (Effect::Allowed, Direction::Egress, Vec::new());
        // The node reaches its pods, and a pod reaches itself.
        if server.is_some() && (seen.client.1 == identity::HOST || seen.client.0 == seen.server.0) {
            return allowed;
        }
        let verdicts = [(server, Direction::Ingress), (client, Direction::Egress)]
            .into_iter()
            .filter_map(|(subject, direction)| {
                let (effect, policies) =
                    self.verdict_of(version, seen, subject.as_ref()?, direction);
                Some((effect, direction, policies))
            });
        verdicts
            .max_by_key(|(effect, ..)| *effect)
            .unwrap_or(allowed)
    }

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
        let ((own, _), (address, peer)) = if direction == Direction::Egress {
            (client, server)
        } else {
            (server, client)
        };
        let packet = FirstPacket {
            source: client.0.into(),
            destination: server.0.into(),
            protocol,
            port,
        };
        if *subject == *HOST && packet.is_exempt((exemptions, self.ports), direction, peer) {
            return (Effect::Allowed, Vec::new());
        }
        // The address may be in a CIDR of the new rules, unless a node has put its own there.
        let is_outside =
            peer >= identity::FIRST_LOCAL || peer == identity::WORLD && !self.is_in_mesh()(address);
        let (pod, peer_address) = (own.into(), self.address_in_policies(address).into());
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
        let allowed = proxied
            .get(&set)
            .and_then(|proxied| proxied.find(&lookup(peer), &[], self.identity_bits()));
        if allowed.is_some_and(|allowed| allowed.is_authenticated)
            && self.proxy_rules.trust_domain(peer).is_none()
        {
            return (
                Effect::Dropped,
                explain(peer)
                    .map(|found| found.policies)
                    .unwrap_or_default(),
            );
        }
        let Some(found) = explain(peer) else {
            return (Effect::Allowed, Vec::new());
        };
        if let Some((request, proxied)) = seen.request.as_ref().zip(proxied.get(&set)) {
            let selectors = seen
                .server_name
                .as_ref()
                .map(|name| policies.about_name(set, name).1)
                .unwrap_or_default();
            let allowed = proxied
                .find(&lookup(peer), &selectors, self.identity_bits())
                .filter(|allowed| !allowed.everything);
            let lists: Vec<_> = allowed
                .iter()
                .flat_map(|allowed| &allowed.lists)
                .map(|at| &proxied.lists[*at])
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
        let egress = if direction == Direction::Egress {
            set
        } else {
            PolicySet::default()
        };
        let allowing = |selectors: Vec<u32>| {
            let mut found = selectors
                .into_iter()
                .filter(|_| is_outside)
                .filter_map(explain);
            found
                .find(|found| found.verdict == Some(PolicyVerdict::Allow))
                .map(|found| found.policies)
        };
        let is_open = policies.allow_by_default(subject, direction);
        let is_refused =
            |name: &String| !is_open && policies.about_name(egress, name).0 == Some(false);
        match (found.verdict, &seen.server_name) {
            (Some(PolicyVerdict::Deny), _) => (Effect::Dropped, found.policies),
            _ if seen.query.iter().chain(&seen.server_name).any(is_refused) => {
                (Effect::Dropped, found.policies)
            }
            (verdict, _) if verdict.is_some() || is_open => (Effect::Allowed, found.policies),
            (_, Some(name)) => {
                let (may_ask, selectors) = policies.about_name(egress, name);
                allowing(selectors)
                    .filter(|_| may_ask.is_some())
                    .map_or((Effect::Dropped, found.policies), |by| {
                        (Effect::Allowed, by)
                    })
            }
            (_, None) => allowing(policies.name_selectors(egress))
                .map_or((Effect::Dropped, found.policies), |by| {
                    (Effect::DependsOnName, by)
                }),
        }
    }
}
