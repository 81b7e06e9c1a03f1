//! Decides about queries, and finds the `toFQDNs` selectors of a name. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::rc::Rc;

use landbridge_agent_mesh::{DnsRules, NameSelector, ProxiedPod};
use landbridge_bpf_maps::{PolicyEntry, PolicyVerdict};
use landbridge_kvstore_schema::DnsPattern;

use super::{Question, Verdict};
use crate::control::{DnsDenial, Settings};
use crate::sockets::Intercepted;

type Pods = HashMap<IpAddr, (ProxiedPod, Rc<RuleSet>)>;

/// The rules of all pods.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pods: Pods,
    /// New rules arrive before the maps have them. Until then, packets have the verdicts of these.
    before: Pods,
    denial: DnsDenial,
}

/// The rules of a pod.
#[derive(Debug, Default)]
pub(super) struct RuleSet {
    /// See [`DnsRules::queries`].
    queries: BTreeMap<u16, Vec<Patterns<()>>>,
    selectors: Patterns<NameSelector>,
    /// [`NameSelector::ports`] by [`NameSelector::number`].
    ports: HashMap<u32, u32>,
}

/// Patterns by their [suffix](DnsPattern::suffix), so that a name is compared with few of them.
#[derive(Debug)]
struct Patterns<T>(HashMap<String, Vec<(DnsPattern, T)>>);

impl<T> Default for Patterns<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T> Patterns<T> {
    fn new(patterns: impl IntoIterator<Item = (DnsPattern, T)>) -> Self {
        let mut all = Self::default();
        for (pattern, value) in patterns {
            all.0.entry(pattern.suffix().to_owned()).or_default().push((pattern, value));
        }
        all
    }

    fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a T> {
        let shorter = |suffix: &&'a str| {
            (!suffix.is_empty()).then(|| suffix.split_once('.').map_or("", |(_, rest)| rest))
        };
        let candidates =
            std::iter::successors(Some(name), shorter).filter_map(|suffix| self.0.get(suffix)).flatten();
        candidates.filter(|(pattern, _)| pattern.matches(name)).map(|(_, value)| value)
    }
}

impl RuleSet {
    pub(super) fn new(DnsRules { queries, selectors }: DnsRules) -> Self {
        let group = |names: BTreeSet<DnsPattern>| Patterns::new(names.into_iter().map(|name| (name, ())));
        Self {
            queries: queries
                .into_iter()
                .map(|(port, groups)| (port, groups.into_iter().map(group).collect()))
                .collect(),
            ports: selectors.values().map(|selector| (selector.number, selector.ports)).collect(),
            selectors: Patterns::new(selectors),
        }
    }

    pub(super) fn selectors<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a NameSelector> {
        self.selectors.matching(name)
    }

    /// [`NameSelector::ports`] of a selector, if these rules have it.
    pub(super) fn ports_of(&self, number: u32) -> Option<u32> {
        self.ports.get(&number).copied()
    }
}

impl Rules {
    /// Takes new rules. Returns those that have changed, by the tag of their pod.
    pub(super) fn replace(&mut self, Settings { rules, dns_denial }: Settings) -> BTreeMap<u16, Rc<RuleSet>> {
        let sets: BTreeMap<_, _> =
            rules.rule_sets.into_iter().map(|(id, rules)| (id, Rc::new(RuleSet::new(rules)))).collect();
        let pods = rules
            .pods
            .into_iter()
            .filter_map(|(address, pod)| Some((address, (pod, Rc::clone(sets.get(&pod.rule_set)?)))));
        self.before = std::mem::replace(&mut self.pods, pods.collect());
        self.denial = dns_denial;
        let changed = self
            .pods
            .iter()
            .filter(|(address, (pod, _))| self.before.get(address).is_none_or(|(old, _)| old != pod));
        changed.map(|(_, (pod, rules))| (pod.tag, Rc::clone(rules))).collect()
    }

    pub(super) const fn denial(&self) -> DnsDenial {
        self.denial
    }

    pub(super) fn pod(&self, address: IpAddr) -> Option<(ProxiedPod, &RuleSet)> {
        self.pods.get(&address).map(|(pod, rules)| (*pod, &**rules))
    }

    pub(super) fn tags(&self) -> BTreeSet<u16> {
        self.pods.values().map(|(pod, _)| pod.tag).collect()
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.pods.values().flat_map(|(_, rules)| rules.queries.keys().copied())
    }

    pub(super) fn verdict(&self, packet: &Intercepted, question: &Question) -> Verdict {
        let versions =
            || [&self.pods, &self.before].into_iter().filter_map(|pods| pods.get(&packet.client.ip()));
        let allows = |group: usize| {
            let names =
                versions().find_map(|(_, rules)| rules.queries.get(&packet.server.port())?.get(group));
            names.is_some_and(|names| names.matching(&question.name).next().is_some())
        };
        let mut groups =
            (0..PolicyEntry::GROUPS).filter(|group| packet.verdicts & PolicyEntry::group(*group) != 0);
        if packet.verdicts & PolicyVerdict::Allow as u8 != 0 || question.is_lookup && groups.any(allows) {
            Verdict::Allowed
        } else if versions().next().is_some_and(|(pod, _)| pod.is_audited) {
            Verdict::Audited
        } else {
            Verdict::Denied
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_server_gets_the_names_of_its_own_rules() {
        let settings = |groups| {
            let pods = json!({"10.0.0.1": {"tag": 1, "ruleSet": 7, "isAudited": false}});
            let rules =
                json!({"pods": pods, "ruleSets": {"7": {"queries": {"53": groups}, "selectors": {}}}});
            serde_json::from_value(json!({"rules": rules})).unwrap()
        };
        let allows = |rules: &Rules, verdicts, name: &str| {
            let [client, server] = ["10.0.0.1:999", "10.0.0.2:53"].map(|address| address.parse().unwrap());
            let question = Question { name: name.to_owned(), record_type: 1, is_lookup: true };
            rules.verdict(&Intercepted { client, server, is_tcp: false, verdicts }, &question)
                == Verdict::Allowed
        };
        let (mut rules, [first, second]) = (Rules::default(), [0, 1].map(PolicyEntry::group));
        assert!(!allows(&rules, first, "x.io") && allows(&rules, PolicyVerdict::Allow as u8, "x.io"));
        assert_eq!(rules.replace(settings(json!([["x.io", "**.local"], ["*.y.io", "y.*"]]))).len(), 1);
        let names = ["x.io", "a.b.local", "a.y.io", "y.net", "a.x.io", ""];
        assert_eq!(names.map(|name| allows(&rules, first, name)), [true, true, false, false, false, false]);
        assert_eq!(
            names.map(|name| allows(&rules, first | second, name)),
            [true, true, true, true, false, false]
        );
        assert!(!allows(&rules, 0, "x.io"));
        rules.replace(settings(json!([["z.io"]])));
        assert!(!allows(&rules, first, "x.io") && allows(&rules, second, "a.y.io"));
    }
}
