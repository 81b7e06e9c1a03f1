//! Traces the checks that the proxy performs on a connection: mTLS and L7 policies.

use landbridge_bpf_maps::{Direction, Endpoint, Reason, identity};
use landbridge_bpf_verdict::identity::{cluster_of, is_allocated};
use landbridge_kvstore_schema::{Layer7Rules, SpiffeId};

use super::{FirstPacket, Obstacle, Step, StepKind};
use crate::{Allowed, Mesh, PolicyLookup, ProxyRuleSet, Request, RequestTarget, RuleList};

/// The maximum number of L7 rules that one message of a connection trace lists.
const MAX_LISTED: usize = 5;

impl Mesh {
    /// Returns the trace steps that describe the proxy's mTLS and L7 policy checks for a pod. The
    /// list is empty if the connection does not go through the proxy.
    pub(super) fn proxy_steps(
        &self,
        endpoint: &Endpoint,
        direction: Direction,
        packet: &FirstPacket,
        peer: u32,
        request: Option<&Request>,
    ) -> Vec<Step> {
        let Some((set, allowed)) = self.proxy_rules_of(endpoint, direction, packet, peer) else {
            return Vec::new();
        };

        let mut steps = Vec::new();
        if allowed.requires_mtls && is_allocated(peer) {
            steps.push(self.mtls_step(endpoint.identity, peer));
        }
        steps.extend(self.request_step(endpoint, set, &allowed, request));
        if direction == Direction::Egress {
            steps.reverse();
        }
        steps
    }

    fn mtls_step(&self, pod_identity: u32, peer: u32) -> Step {
        let display_id = |identity: u32| {
            let id = self.identity_labels(identity).and_then(SpiffeId::of);
            id.map_or_else(|| format!("identity {identity}"), |id| id.to_string())
        };
        let own_id = display_id(pod_identity);
        let peer_id = display_id(peer);

        let Some(untrusted) = [pod_identity, peer]
            .into_iter()
            .find(|identity| self.caches.proxy_rules.trust_domain(*identity).is_none())
        else {
            return Step::passed(
                StepKind::Mtls,
                format!("the proxy presents {own_id}, and expects {peer_id}"),
            );
        };

        let cluster = self.cluster_name(cluster_of(untrusted, self.identity_bits()));
        let text =
            format!("a rule requires mTLS, but cluster {cluster} publishes no CA for its pods");
        let advice = "a cluster with Cilium or an earlier Landbridge has no mTLS: leave it out of the rule with authentication";
        Step::failed(
            StepKind::Mtls,
            Some(Reason::AUTHENTICATION_REQUIRED),
            text,
            advice,
        )
    }

    fn proxy_rules_of(
        &self,
        endpoint: &Endpoint,
        direction: Direction,
        packet: &FirstPacket,
        peer: u32,
    ) -> Option<(&ProxyRuleSet, Allowed)> {
        let (set, pod, peer_address) = match direction {
            Direction::Ingress if peer == identity::HOST => return None,
            Direction::Ingress => (endpoint.ingress, packet.destination, packet.source),
            Direction::Egress => (endpoint.egress, packet.source, packet.destination),
        };
        let lookup = PolicyLookup {
            pod,
            direction,
            peer,
            peer_address,
            protocol: packet.protocol,
            port: packet.port.to_be_bytes(),
        };
        let set = self.caches.proxy_rules.rule_sets.get(&set.0)?;
        Some((set, set.find(&lookup, &[], self.identity_bits())?))
    }

    /// Checks a request against a pod's L7 rules, and describes the verdict as a trace step. Without
    /// a request, the step lists what the rules allow. Returns `None` if no L7 rule applies.
    fn request_step(
        &self,
        endpoint: &Endpoint,
        set: &ProxyRuleSet,
        allowed: &Allowed,
        request: Option<&Request>,
    ) -> Option<Step> {
        let lists: Vec<&RuleList> = allowed
            .lists
            .iter()
            .map(|index| &set.lists[*index])
            .filter(|list| list.record.is_some())
            .collect();
        if lists.is_empty() {
            return None;
        }

        let passed = |text| Some(Step::passed(StepKind::Proxy, text));
        if allowed.everything {
            return passed(
                "the proxy only reports requests, because another rule allows the whole port"
                    .to_owned(),
            );
        }

        let rules = summarize(&lists);
        let Some(request) = request else {
            return passed(format!("the proxy allows {rules}"));
        };
        if let Some((policy, rule)) = lists
            .iter()
            .find_map(|list| list.policy().zip(request.allowed_by(&list.rules)))
        {
            return passed(format!("{request} is allowed by {policy}: {rule}"));
        }
        if endpoint.flags & Endpoint::AUDIT != 0 {
            return passed(format!(
                "no rule allows {request}, but audit mode lets it through"
            ));
        }

        let obstacle = Obstacle {
            reason: Some(Reason::POLICY_DENIED),
            policies: lists.iter().filter_map(|list| list.policy()).collect(),
            advice: self.denied_request_advice(request, &lists),
            ..Obstacle::default()
        };
        let text = format!("no rule allows {request}. The proxy allows {rules}");
        Some(Step {
            kind: StepKind::Proxy,
            text,
            obstacle: Some(obstacle),
        })
    }

    /// Returns advice on how to allow a request that none of the given L7 rules allows.
    fn denied_request_advice(&self, request: &Request, lists: &[&RuleList]) -> String {
        match request {
            Request::Http { target, .. } if RequestTarget::new(target).is_none() => {
                "change the path: it is invalid or ambiguous, so that no rule can allow it"
                    .to_owned()
            }
            _ if !lists
                .iter()
                .any(|list| matches!(*list.rules, Layer7Rules::Http(_))) =>
            {
                "use the protocol of these rules, or add an element with rules.http to toPorts"
                    .to_owned()
            }
            _ => format!(
                "add it to rules.http in cluster {}; a path has to match as a whole, with the query",
                self.local.cluster
            ),
        }
    }
}

/// Summarizes for a trace message what L7 rules allow, listing at most [`MAX_LISTED`] rules.
fn summarize(lists: &[&RuleList]) -> String {
    let mut rules: Vec<String> = lists
        .iter()
        .flat_map(|list| describe(&list.rules))
        .collect();
    if rules.len() > MAX_LISTED {
        let more = rules.drain(MAX_LISTED..).count();
        rules.push(format!("{more} more"));
    }

    if rules.is_empty() {
        "nothing".to_owned()
    } else {
        format!("only: {}", rules.join("; "))
    }
}

fn describe(rules: &Layer7Rules) -> Vec<String> {
    match rules {
        Layer7Rules::Http(rules) => rules.iter().map(ToString::to_string).collect(),
        Layer7Rules::Kafka(rules) => rules
            .iter()
            .map(|rule| format!("Kafka with {rule}"))
            .collect(),
        Layer7Rules::ServerNames(names) => {
            names.iter().map(|name| format!("TLS for {name}")).collect()
        }
        Layer7Rules::Dns(_) => Vec::new(),
    }
}
