//! Holds the L7 policy rules of this node's pods, and looks up what they allow on a connection.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use landbridge_agent_mesh::{HttpMatcher, PolicyLookup, ProxiedPod, ProxyRuleSet, RuleList};
use landbridge_bpf_maps::Direction;
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};
use landbridge_bpf_verdict::policy::is_plain;
use landbridge_kvstore_schema::{DnsPattern, HttpRule, KafkaRule, Layer7Rules};
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::Verdict;
use landbridge_proxy_contract::control::Settings;

/// A snapshot of the L7 policy rules that the agent has published to the proxy.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub(crate) settings: Settings,
    /// The lists of L7 rules, keyed by the ID of their rule set. A rule set holds the rules for one
    /// traffic direction of a pod.
    lists: BTreeMap<u32, Vec<Arc<List>>>,
    /// The previous version of the rules. The proxy receives new rules before the BPF maps do, and
    /// until then the BPF programs redirect packets according to the previous version.
    previous: Option<Box<Self>>,
    /// False until the agent has written rules that this version of the proxy can read.
    is_known: bool,
}

/// A list of L7 policy rules, whose matchers are compiled on first use.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) source: RuleList,
    http: OnceLock<HttpMatcher>,
    names: OnceLock<Patterns<()>>,
}

/// The requests that a pod's L7 policy allows on a connection. The default value allows none.
#[derive(Debug, Default)]
pub(crate) struct Access {
    /// Whether the policy allows all requests on the connection, in which case the proxy only
    /// reports them.
    pub(crate) allows_all: bool,
    pub(crate) is_audited: bool,
    /// Whether the connection between the client's proxy and the server's proxy must use mTLS.
    pub(crate) requires_mtls: bool,
    pub(crate) lists: Vec<Arc<List>>,
}

/// DNS patterns indexed by [suffix](DnsPattern::suffix), so that a lookup tests few patterns.
#[derive(Debug)]
pub(crate) struct Patterns<T>(HashMap<String, Vec<(DnsPattern, T)>>);

impl Rules {
    /// Returns the snapshot of L7 rules for new `settings`. The result also keeps the preceding
    /// rules, which the BPF maps may still be using.
    pub(crate) fn followed_by(&self, settings: Settings) -> Self {
        let lists = self.lists_for(&settings);

        // Remember the rules from before the last rule change, because the BPF maps may still use
        // them. An update that changes only other settings must not displace them.
        let previous = if settings.rules == self.settings.rules {
            self.previous.as_deref()
        } else {
            Some(self)
        };
        let previous = previous.map(|previous| Self {
            settings: previous.settings.clone(),
            lists: previous.lists.clone(),
            previous: None,
            is_known: true,
        });

        Self {
            settings,
            lists,
            previous: previous.map(Box::new),
            is_known: true,
        }
    }

    /// Returns the L7 rule lists of each rule set in `settings`. Lists that this snapshot already
    /// contains are shared, so that they are not compiled again.
    fn lists_for(&self, settings: &Settings) -> BTreeMap<u32, Vec<Arc<List>>> {
        let mut compiled_lists: BTreeMap<_, _> = self
            .lists
            .values()
            .flatten()
            .map(|list| (&list.source, Arc::clone(list)))
            .collect();

        let mut lists_by_set = BTreeMap::new();
        for (id, set) in &settings.rules.rule_sets {
            let lists = set.lists.iter().map(|source| {
                let new_list = || {
                    Arc::new(List {
                        source: source.clone(),
                        http: OnceLock::new(),
                        names: OnceLock::new(),
                    })
                };
                Arc::clone(compiled_lists.entry(source).or_insert_with(new_list))
            });
            lists_by_set.insert(*id, lists.collect());
        }
        lists_by_set
    }

    /// Returns a pod and its egress rule set, if the pod has L7 egress rules.
    pub(crate) fn egress_of(&self, pod: IpAddr) -> Option<(&ProxiedPod, &ProxyRuleSet)> {
        let pod = self.settings.rules.pods.get(&pod)?;
        Some((pod, self.settings.rules.rule_sets.get(&pod.egress)?))
    }

    /// Returns which requests the L7 policy allows on a new connection or in a datagram.
    /// `selectors` are the `toFQDNs` selectors that match a DNS name of the server.
    pub(crate) fn for_new(&self, packet: &Intercepted, selectors: &[u32]) -> Access {
        self.find(packet, selectors)
            .or_else(|| self.previous.as_ref()?.find(packet, selectors))
            .unwrap_or_default()
    }

    /// Returns which requests the current L7 policy allows on an established connection, or `None`
    /// if the connection keeps its earlier permissions.
    pub(crate) fn for_open(&self, packet: &Intercepted, selectors: &[u32]) -> Option<Access> {
        // A connection without L7 rules is left to the BPF programs, which check every packet.
        let without_rules = || self.settings.are_in_maps.then(Access::everything);
        self.find(packet, selectors).or_else(without_rules)
    }

    /// Returns which requests the L7 policy allows a pod to send to a service backend that the
    /// proxy has selected. The proxy has to enforce this, because the BPF programs check only the
    /// backend's address and port.
    pub(crate) fn for_backend(&self, packet: &Intercepted) -> Access {
        let access = self
            .find(packet, &[])
            .or_else(|| self.previous_in_maps()?.find(packet, &[]));
        match access {
            Some(access) if !packet.is_hairpin() => access,
            _ => Access {
                allows_all: self.is_known,
                ..Access::default()
            },
        }
    }

    /// Returns whether a connection that was intercepted at the server's ingress is also subject to
    /// the L7 egress rules of a client pod on this node. Uses the version of the rules that is in
    /// the BPF maps.
    pub(crate) fn has_client_rules(&self, packet: &Intercepted) -> bool {
        let rules_in_maps = self.previous_in_maps().unwrap_or(self);
        let Some(server) = rules_in_maps.settings.rules.pods.get(&packet.server.ip()) else {
            return false;
        };

        let egress_packet = Intercepted {
            is_ingress: false,
            peer: server.identity,
            ..*packet
        };
        rules_in_maps
            .find(&egress_packet, &[])
            .is_some_and(|access| access.is_enforced())
    }

    /// Returns the previous version of the L7 rules while the BPF maps still reflect that version.
    /// Returns `None` once the maps have been updated.
    fn previous_in_maps(&self) -> Option<&Self> {
        if self.settings.are_in_maps {
            None
        } else {
            self.previous.as_deref()
        }
    }

    /// Looks up which L7 rules apply to an intercepted connection, and whether it must use mTLS.
    /// Returns `None` if the local pod has no L7 or mTLS rules for the port.
    ///
    /// `selectors` are the `toFQDNs` selectors that match a DNS name of the server.
    fn find(&self, packet: &Intercepted, selectors: &[u32]) -> Option<Access> {
        let rules = &self.settings.rules;
        let pod = rules.pods.get(&packet.pod())?;
        let (direction, rule_set_id, peer_address) = if packet.is_ingress {
            (Direction::Ingress, pod.ingress, packet.client)
        } else {
            (Direction::Egress, pod.egress, packet.server)
        };
        let lookup = PolicyLookup {
            pod: packet.pod().into(),
            direction,
            peer: packet.peer,
            peer_address: peer_address.ip().into(),
            protocol: if packet.is_tcp { TCP } else { UDP },
            port: packet.server.port().to_be_bytes(),
        };

        let rule_set = rules.rule_sets.get(&rule_set_id)?;
        let allowed = rule_set.find(&lookup, selectors, rules.identity_bits)?;

        // The policy lookup identifies the applicable lists of L7 rules only by index, so fetch the
        // lists themselves.
        let all_lists = self.lists.get(&rule_set_id)?;
        let lists = allowed
            .lists
            .into_iter()
            .filter_map(|index| all_lists.get(index).cloned())
            .collect();

        // In audit mode, mTLS is not required of a peer that cannot use it, such as a non-pod peer.
        let is_exempt_from_mtls =
            pod.is_audited && is_plain(direction, packet.peer, packet.client.port());
        let requires_mtls = allowed.requires_mtls && !is_exempt_from_mtls;
        Some(Access {
            allows_all: allowed.everything,
            is_audited: pod.is_audited,
            requires_mtls,
            lists,
        })
    }
}

impl Access {
    pub(crate) fn everything() -> Self {
        Self {
            allows_all: true,
            ..Self::default()
        }
    }

    /// Returns the verdict on a request, given whether any rule matches the request.
    pub(crate) const fn verdict(&self, is_matched: bool) -> Verdict {
        match (is_matched || self.allows_all, self.is_audited) {
            (true, _) => Verdict::Allowed,
            (false, true) => Verdict::Audited,
            (false, false) => Verdict::Denied,
        }
    }

    /// Whether the proxy denies requests that match no rule, instead of only reporting them.
    pub(crate) const fn is_enforced(&self) -> bool {
        !self.allows_all && !self.is_audited
    }

    /// Returns whether `self` allows every request that `other` allows.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let has_list = |other_list: &Arc<List>| {
            self.lists
                .iter()
                .any(|list| list.source.rules == other_list.source.rules)
        };
        self.allows_all || (!other.allows_all && other.lists.iter().all(has_list))
    }

    pub(crate) fn has(&self, is_wanted: impl Fn(&Layer7Rules) -> bool) -> bool {
        self.lists.iter().any(|list| is_wanted(&list.source.rules))
    }
}

impl List {
    pub(crate) fn http(&self) -> Option<(&[HttpRule], &HttpMatcher)> {
        let Layer7Rules::Http(rules) = &*self.source.rules else {
            return None;
        };
        Some((rules, self.http.get_or_init(|| HttpMatcher::new(rules))))
    }

    pub(crate) fn kafka(&self) -> &[KafkaRule] {
        if let Layer7Rules::Kafka(rules) = &*self.source.rules {
            rules
        } else {
            &[]
        }
    }

    /// Returns the pattern that allows a DNS query for a name.
    pub(crate) fn query_pattern<'a>(&'a self, name: &'a str) -> Option<&'a DnsPattern> {
        let Layer7Rules::Dns(names) = &*self.source.rules else {
            return None;
        };
        self.pattern(names, name)
    }

    /// Returns the policy pattern that matches the TLS server name (SNI) `name`, if there is one.
    pub(crate) fn server_pattern<'a>(&'a self, name: &'a str) -> Option<&'a DnsPattern> {
        let Layer7Rules::ServerNames(names) = &*self.source.rules else {
            return None;
        };
        self.pattern(names, name)
    }

    fn pattern<'a>(
        &'a self,
        sources: impl IntoIterator<Item = &'a DnsPattern>,
        name: &'a str,
    ) -> Option<&'a DnsPattern> {
        let patterns = self.names.get_or_init(|| {
            Patterns::new(sources.into_iter().map(|pattern| (pattern.clone(), ())))
        });
        patterns.matching(name).next().map(|(pattern, ())| pattern)
    }
}

impl<T> Patterns<T> {
    pub(crate) fn new(patterns: impl IntoIterator<Item = (DnsPattern, T)>) -> Self {
        let mut index = Self(HashMap::new());
        for (pattern, value) in patterns {
            index
                .0
                .entry(pattern.suffix().to_owned())
                .or_default()
                .push((pattern, value));
        }
        index
    }

    pub(crate) fn matching<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = &'a (DnsPattern, T)> {
        let parent_domain = |suffix: &&'a str| {
            (!suffix.is_empty()).then(|| suffix.split_once('.').map_or("", |(_, rest)| rest))
        };
        let candidates = std::iter::successors(Some(name), parent_domain)
            .filter_map(|suffix| self.0.get(suffix))
            .flatten();
        candidates.filter(|(pattern, _)| pattern.matches(name))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FRIEND: u32 = 70_000;

    /// Rules for TCP port 80 of a server, with one list for the identity [`FRIEND`].
    fn settings(list: Option<&Value>, are_in_maps: bool) -> Settings {
        let set = json!({
            "lists": [{"record": "shop/web", "rules": list}], "ports": [[6, {"start": 80, "end": 80}]], "selectors": {},
            "entries": [[[FRIEND, [0, 80], 6, 0, 16], 4, [0]]], "blocks": {}, "portPrefixes": 0, "unusedForms": 0,
        });
        let pods = json!({"10.0.0.2": {"tag": 1, "ingress": 7, "egress": 0, "isAudited": false}});
        let rules = json!({"pods": pods, "ruleSets": {"7": set}, "identityBits": 16});
        let rules = list.map_or_default(|_| serde_json::from_value(rules).unwrap());
        Settings {
            rules,
            are_in_maps,
            ..Settings::default()
        }
    }

    fn packet(peer: u32) -> Intercepted {
        let client = "10.0.0.1:999".parse().unwrap();
        let server = "10.0.0.2:80".parse().unwrap();
        Intercepted {
            client,
            server,
            is_tcp: true,
            is_ingress: true,
            peer,
        }
    }

    pub(crate) fn access(list: &Value) -> Access {
        Rules::default()
            .followed_by(settings(Some(list), true))
            .for_new(&packet(FRIEND), &[])
    }

    #[test]
    fn removed_rules_open_a_connection_only_when_the_maps_decide() {
        let first = Rules::default().followed_by(settings(Some(&json!({"http": [{}]})), true));
        assert_eq!(
            [FRIEND, FRIEND + 1].map(|peer| first.for_new(&packet(peer), &[]).lists.len()),
            [1, 0]
        );
        let announced = first.followed_by(settings(None, false));
        assert!(announced.for_open(&packet(FRIEND), &[]).is_none());
        let written = announced.followed_by(settings(None, true));
        assert!(written.for_open(&packet(FRIEND), &[]).unwrap().allows_all);
        // One that waits in the backlog has the earlier rules, and one of an unknown pod has none.
        assert_eq!(written.for_new(&packet(FRIEND), &[]).lists.len(), 1);
        assert!(
            Rules::default()
                .followed_by(settings(None, true))
                .for_new(&packet(FRIEND), &[])
                .is_enforced()
        );
    }

    #[test]
    fn a_selected_backend_is_open_only_if_no_rules_are_known_to_apply() {
        assert!(Rules::default().for_backend(&packet(FRIEND)).is_enforced());
        let first = Rules::default().followed_by(settings(Some(&json!({"http": [{}]})), true));
        let announced = first.followed_by(settings(None, false));
        assert!(
            [&first, &announced]
                .iter()
                .all(|rules| rules.for_backend(&packet(FRIEND)).is_enforced())
        );
        assert!(
            announced
                .followed_by(settings(None, true))
                .for_backend(&packet(FRIEND))
                .allows_all
        );
    }

    #[test]
    fn rules_of_a_client_on_the_same_node_count_once_the_maps_have_them() {
        let with_client = |are_in_maps| {
            let mut settings = settings(Some(&json!({"http": [{}]})), are_in_maps);
            let pods = &mut Arc::make_mut(&mut settings.rules).pods;
            let server = pods.values_mut().next().unwrap();
            server.identity = FRIEND;
            let client = ProxiedPod {
                ingress: 0,
                egress: 7,
                ..*server
            };
            pods.insert(packet(0).client.ip(), client);
            settings
        };
        let first = Rules::default().followed_by(settings(Some(&json!({"http": [{}]})), true));
        let announced = first.followed_by(with_client(false));
        let written = announced.followed_by(with_client(true));
        assert_eq!(
            [first, announced, written].map(|rules| rules.has_client_rules(&packet(FRIEND))),
            [false, false, true]
        );
    }

    #[test]
    fn names_match_by_their_suffix() {
        let access = access(&json!({"dns": ["x.io", "**.local", "*.y.io", "y.*"]}));
        let names = ["x.io", "a.b.local", "a.y.io", "y.net", "a.x.io", ""];
        assert_eq!(
            names.map(|name| access.lists[0].query_pattern(name).is_some()),
            [true, true, true, true, false, false]
        );
        assert_eq!(access.lists[0].server_pattern("x.io"), None);
    }
}
