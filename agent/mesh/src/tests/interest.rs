//! A node that reads only the records that it needs behaves like a node that reads all of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{IpcacheEntry, ServiceKey};
use landbridge_kvstore_schema::{
    ANY_CLUSTER, AuthenticationRule, AuthenticationRules, CLUSTER_LABEL, Growth, IpIdentityPair,
    LabelExpression, LabelOperator, LandbridgeRecord as _, LocalService, NAMESPACE_LABEL,
    NamedPort, PartialCopy, Policy, PolicyPeer, PolicyPort, PolicyRule, PortName, Protocol,
    RecordSelection, Selector, ServiceName, StalePeer, Topic, lost_cache_key,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::fixture::*;
use super::policy::{PodLabels, any_policy, full_labels, longest_match, map_allows_at};
use super::tiers::any_tiered_policy;
use super::trace::question;
use crate::{BackendEvents, BalancedServices, Destination, MapContents, Mesh, PodRecords};

const TCP: u8 = 6;
const UDP: u8 = 17;
const LOCAL_PODS: [&str; 2] = ["10.1.1.10", "10.1.1.11"];
/// A pod label that is not part of identities.
const INDEX_LABEL: &str = "index";

const CART: PodLabels = (Some(0), None);
const WEB: PodLabels = (Some(1), None);

#[derive(Clone, Copy, Debug)]
struct RemotePod {
    cluster: &'static str,
    address: &'static str,
    host: &'static str,
    is_in_pod_cidr: bool,
}

const fn remote_pod(cluster: &'static str, address: &'static str, host: &'static str) -> RemotePod {
    RemotePod {
        cluster,
        address,
        host,
        is_in_pod_cidr: true,
    }
}

const REMOTE_PODS: [RemotePod; 5] = [
    remote_pod("b", "10.2.1.127", "172.30.2.1"),
    remote_pod("b", "10.2.1.128", "172.30.2.1"),
    remote_pod("b", "10.2.2.7", "172.30.2.2"),
    remote_pod("c", "10.3.1.7", "172.30.3.1"),
    RemotePod {
        is_in_pod_cidr: false,
        ..remote_pod("c", "10.99.0.1", "172.30.3.1")
    },
];

impl RemotePod {
    /// Returns the pod's record. `variant` determines its named port and its additional label.
    fn record(self, identity_index: u32, variant: u16) -> Record {
        let identity = identity(self.cluster, identity_index);
        let name = format!("{}/p", namespace_of(identity_index));
        let (key, value) = named_ip_record(self.cluster, self.address, self.host, identity, &name);
        let address = self.address.parse().unwrap();

        let pair = IpIdentityPair {
            named_ports: vec![NamedPort {
                name: "http".to_owned(),
                port: port_number([80, 443][usize::from(variant)]),
                protocol: Protocol::Tcp,
            }],
            pod_labels: [(INDEX_LABEL.to_owned(), Some(variant.to_string()))].into(),
            is_in_pod_cidr: self.is_in_pod_cidr,
            ..IpIdentityPair::decode(&origin(self.cluster), address, &value).unwrap()
        };
        (key, pair.encode())
    }
}

/// Returns the namespace of the identity with this index, and of its pods.
const fn namespace_of(identity_index: u32) -> &'static str {
    if identity_index < 2 { "shop" } else { "bank" }
}

fn identity_with(cluster: &'static str, index: u32, labels: PodLabels) -> Record {
    let mut labels: Vec<_> = full_labels(cluster, labels).into_iter().collect();
    labels.push((NAMESPACE_LABEL, namespace_of(index)));
    identity_record(cluster, index, &labels)
}

/// A node, its maps, and a store that delivers the selected records.
#[derive(Clone)]
struct Node {
    mesh: Mesh,
    maps: MapContents,
    balanced: BalancedServices,
    store: BTreeMap<String, Vec<u8>>,
    /// The selection that the store applies.
    delivered: Arc<RecordSelection>,
    /// The pods and services that the store has copied from the peers. `store` has all that they publish.
    copied: RecordSelection,
    /// Whether the store copies only what this node selects.
    has_partial_copies: bool,
}

impl Node {
    /// A node with a pod of each of the identities 0 (`cart`) and 1 (`web`), which all clusters have.
    fn new(pod_records: PodRecords) -> Self {
        let identities = ["a", "b", "c"].into_iter().flat_map(|cluster| {
            [
                identity_with(cluster, 0, CART),
                identity_with(cluster, 1, WEB),
            ]
        });
        let pods = [
            pod("shop/p0", identity("a", 0)),
            pod("shop/p1", identity("a", 1)),
        ];

        let mut mesh = mesh_with_nodes(pods);
        mesh.settings_mut().pod_records = pod_records;
        let mut node = Self {
            mesh,
            maps: MapContents::default(),
            balanced: BalancedServices::default(),
            store: BTreeMap::new(),
            delivered: Arc::new(RecordSelection::everything()),
            copied: RecordSelection::everything(),
            has_partial_copies: false,
        };

        for record in identities {
            node.put(record);
        }
        node.run_pods(2);
        node.settle();
        node
    }

    fn run_pods(&mut self, count: u16) {
        let pods = (0..count).zip(LOCAL_PODS);
        let endpoints = pods.map(|(number, address)| {
            let name = format!("shop/p{number}");
            (ip(address), endpoint(&name, number))
        });
        self.mesh.set_endpoints(endpoints.collect());
    }

    fn put(&mut self, (key, value): Record) {
        let seen_value = self.is_visible(&key, &value).then_some(&value[..]);
        self.mesh.apply(&key, seen_value).unwrap();
        self.store.insert(key, value);
    }

    fn delete(&mut self, (key, _): Record) {
        self.mesh.apply(&key, None).unwrap();
        self.store.remove(&key);
    }

    fn pass(&mut self) {
        for write in self.mesh.pass(&self.maps).writes {
            self.maps.apply(&write);
        }
        self.balanced = self.mesh.balanced_services(&self.maps, &self.balanced);
        self.mesh.update_interest(Some(&self.balanced));
    }

    /// Whether the store has copied a record and delivers it to the node.
    fn is_visible(&self, key: &str, value: &[u8]) -> bool {
        let is_copied = key.contains("/identities/") || self.copied.delivers(key.as_bytes(), value);
        is_copied && self.delivered.delivers(key.as_bytes(), value)
    }

    /// Changes which records are visible, with events in the order of a feed: the added records,
    /// what `announce` tells the node, and the deletions.
    fn change_view(&mut self, change: impl FnOnce(&mut Self), announce: impl FnOnce(&mut Self)) {
        let visible = |node: &Self| -> BTreeMap<String, Vec<u8>> {
            let mut records = node.store.clone();
            records.retain(|key, value| node.is_visible(key, value));
            records
        };
        let old = visible(self);
        change(self);
        let new = visible(self);

        for (key, value) in new.iter().filter(|(key, _)| !old.contains_key(*key)) {
            self.mesh.apply(key, Some(value)).unwrap();
        }
        announce(self);
        for key in old.keys().filter(|key| !new.contains_key(*key)) {
            self.mesh.apply(key, None).unwrap();
        }
    }

    /// Makes the store apply the requested selection.
    fn deliver(&mut self) {
        self.change_view(
            |node| node.delivered = Arc::clone(node.mesh.record_selection()),
            |node| {
                node.mesh.set_loaded_records(Arc::clone(&node.delivered));
            },
        );
    }

    /// Makes the store copy exactly what it takes to serve the delivered selection.
    fn copy_from_peers(&mut self) {
        let mut wanted = RecordSelection::default();
        for (cluster, topic) in self.delivered.iter() {
            if let Some(topic) = topic.to_copy() {
                wanted.insert(cluster, topic);
            }
        }
        for (cluster, index) in self.known_identities() {
            let pods = Topic::PodsWith(identity(cluster, index));
            if self.delivered.has(cluster, &pods) {
                wanted.insert(cluster, Topic::Namespace(namespace_of(index).into()));
            }
        }

        let announce = |node: &mut Self| {
            for peer in ["b", "c"].map(cluster) {
                let copy = PartialCopy::for_selection(&node.copied, &peer);
                let value = copy.map(|copy| copy.encode());
                let key = PartialCopy::key(&peer);
                node.mesh.apply(&key, value.as_deref()).unwrap();
            }
        };
        self.change_view(|node| node.copied = wanted, announce);
    }

    /// Makes the store copy only what this node selects.
    fn with_partial_copies(mut self) -> Self {
        self.has_partial_copies = true;
        self.settle();
        self
    }

    /// Delivers the identities that were requested, and then the pods that turn out to have them.
    fn deliver_identities_and_pods(&mut self) {
        self.deliver();
        self.deliver();
    }

    /// Looks up a pod with its labels, as the agent does for a flow.
    fn look_up(&mut self, pod: RemotePod) {
        for _ in 0..2 {
            self.mesh.look_up(&self.mesh.pods_at([ip(pod.address)]));
            self.deliver();
        }
    }

    fn known_identities(&self) -> Vec<(&'static str, u32)> {
        let all = ["b", "c"]
            .into_iter()
            .flat_map(|cluster| (0..3).map(move |index| (cluster, index)));
        all.filter(|(cluster, index)| {
            self.mesh
                .identity_labels(identity(cluster, *index))
                .is_some()
        })
        .collect()
    }

    fn settle(&mut self) {
        for _ in 0..6 {
            self.deliver();
            if self.has_partial_copies {
                self.copy_from_peers();
            }
            self.pass();
            let is_delivered = self.delivered == *self.mesh.record_selection();
            if is_delivered && !self.mesh.awaits_records() && !self.mesh.needs_policies() {
                return;
            }
        }
        panic!("the selection keeps changing: {:?}", self.delivered);
    }

    fn knows(&self, pod: RemotePod) -> bool {
        self.maps.ipcache.contains_key(&address(pod.address))
    }

    fn known_pods(&self) -> Vec<&'static str> {
        let known = REMOTE_PODS.into_iter().filter(|pod| self.knows(*pod));
        known.map(|pod| pod.address).collect()
    }

    /// The entry that the BPF programs find for a remote pod.
    fn entry(&self, pod: RemotePod) -> Option<IpcacheEntry> {
        let address = address(pod.address);
        let own_entry = self.maps.ipcache.get(&address).copied();
        own_entry.or_else(|| longest_match(&self.maps.cidrs, &address))
    }

    /// Returns for each local pod, direction and port whether it may talk to `pod`.
    fn verdicts(&self, pod: RemotePod) -> Vec<bool> {
        let Some(entry) = self.entry(pod) else {
            return Vec::new();
        };
        let peer = (entry.identity, ip(pod.address));

        let endpoints = self.maps.endpoints.values();
        let sets = endpoints.flat_map(|endpoint| [endpoint.ingress, endpoint.egress]);
        let ports = [(TCP, 80), (TCP, 443), (UDP, 53), (TCP, 9999)];
        sets.flat_map(|set| {
            ports.map(|(protocol, port)| map_allows_at(&self.maps, set, peer, protocol, port))
        })
        .collect()
    }

    /// Whether the node has all records that a new pod in the namespace `shop` needs.
    fn may_start_pod(&self) -> bool {
        let needed = self.mesh.records_needed_to_start(&object("shop"));
        needed.is_some_and(|records| self.mesh.has_records(&records))
    }

    fn may_call(&self, pod: RemotePod) -> bool {
        let set = self.maps.endpoints[&address(LOCAL_PODS[0])].egress;
        let peer = (self.entry(pod).unwrap().identity, ip(pod.address));
        map_allows_at(&self.maps, set, peer, TCP, 80)
    }
}

/// A selective node in a mesh where the remote pods have the identities `cart`, `web`, `cart`, ….
fn selective_node() -> Node {
    let mut node = Node::new(PodRecords::Needed);
    for (index, pod) in (0..).zip(REMOTE_PODS) {
        node.put(pod.record(index % 2, 0));
    }
    node.settle();
    node
}

pub(super) fn selector(conditions: &[(&str, &str)]) -> Selector {
    let expressions = conditions.iter().map(|(key, value)| LabelExpression {
        key: key.parse().unwrap(),
        operator: LabelOperator::In,
        values: vec![(*value).to_owned()],
    });
    Selector {
        expressions: expressions.collect(),
    }
}

fn rule_for(conditions: &[(&str, &str)]) -> PolicyRule {
    PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(selector(conditions))]),
        ..PolicyRule::default()
    }
}

fn egress(rule: PolicyRule) -> Policy {
    Policy {
        egress: Some(vec![rule]),
        ..Policy::default()
    }
}

fn http_port_name() -> PortName {
    PortName {
        protocol: Protocol::Tcp,
        name: "http".to_owned(),
    }
}

fn http_port() -> PolicyPort {
    PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(80)),
        end_port: None,
    }
}

#[derive(Clone, Debug)]
enum Change {
    Policy(u8, Option<Policy>),
    Pod(RemotePod, Option<(u32, u16)>),
    Identity(&'static str, u32, Option<PodLabels>),
    LocalPods(u16),
    /// Gives a local pod the identity with this index.
    Relabel {
        pod: u8,
        identity: u32,
    },
    /// Looks up the record of a pod, but not yet the labels of its identity.
    LookUp(RemotePod),
    Expiry,
}

/// Any policy, whose rules may also have port names, select by a label outside of identities, or
/// be limited to a namespace.
fn any_policy_with_records() -> impl Strategy<Value = Policy> {
    let namespace = option::of(select(vec!["shop", "bank"]));
    let extras = vec(
        (
            prop::bool::weighted(0.2),
            prop::bool::weighted(0.2),
            namespace,
        ),
        6,
    );

    let policy = prop_oneof![any_policy(), any_tiered_policy()];
    (policy, extras, any::<bool>()).prop_map(|(mut policy, extras, default_allow)| {
        policy.pod_labels.insert(INDEX_LABEL.to_owned());
        policy.egress_default_allow |= default_allow;

        let rules = policy
            .egress
            .iter_mut()
            .chain(&mut policy.ingress)
            .flatten();
        for (rule, (has_port_name, has_index, namespace)) in rules.zip(extras) {
            rule.port_names.extend(has_port_name.then(http_port_name));

            let mut conditions = Vec::new();
            conditions.extend(has_index.then_some((INDEX_LABEL, "0")));
            conditions.extend(namespace.map(|name| (NAMESPACE_LABEL, name)));
            for peer in rule.peers.iter_mut().flatten() {
                if let PolicyPeer::Pods(pods) = peer {
                    pods.expressions.extend(selector(&conditions).expressions);
                }
            }
        }
        policy
    })
}

fn any_change() -> impl Strategy<Value = Change> {
    let labels = (option::of(0u8..2), option::of(0u8..2));
    let pod_version = option::weighted(0.9, (0u32..3, 0u16..2));

    prop_oneof![
        4 => (0u8..3, option::weighted(0.8, any_policy_with_records()))
            .prop_map(|(number, policy)| Change::Policy(number, policy)),
        3 => (select(REMOTE_PODS.to_vec()), pod_version)
            .prop_map(|(pod, version)| Change::Pod(pod, version)),
        2 => (select(vec!["b", "c"]), 0u32..3, option::weighted(0.8, labels))
            .prop_map(|(cluster, index, labels)| Change::Identity(cluster, index, labels)),
        1 => (0u16..3).prop_map(Change::LocalPods),
        1 => (0u8..2, 0u32..2).prop_map(|(pod, identity)| Change::Relabel { pod, identity }),
        2 => select(REMOTE_PODS.to_vec()).prop_map(Change::LookUp),
        1 => Just(Change::Expiry),
    ]
}

fn apply(node: &mut Node, change: &Change) {
    let name = |number| format!("shop/policy-{number}");

    match change {
        Change::Policy(number, Some(rules)) => node.put(policy(&name(number), rules)),
        Change::Policy(number, None) => node.delete(policy(&name(number), &Policy::default())),
        Change::Pod(pod, Some((identity, variant))) => node.put(pod.record(*identity, *variant)),
        Change::Pod(pod, None) => node.delete(pod.record(0, 0)),
        Change::Identity(cluster, index, Some(labels)) => {
            node.put(identity_with(cluster, *index, *labels));
        }
        Change::Identity(cluster, index, None) => node.delete(identity_with(cluster, *index, CART)),
        Change::LocalPods(count) => node.run_pods(*count),
        Change::Relabel {
            pod: number,
            identity: index,
        } => {
            node.put(pod(&format!("shop/p{number}"), identity("a", *index)));
        }
        Change::LookUp(pod) => {
            let record = RecordSelection::of(pod.cluster, Topic::PodAt(ip(pod.address)));
            node.mesh.look_up(&record);
        }
        Change::Expiry => node.mesh.expire_interest(),
    }
}

proptest! {
    #[test]
    fn verdicts_and_routes_are_the_same_as_with_all_records(
        changes in vec(any_change(), 1..12),
        has_partial_copies: bool,
    ) {
        let mut selective = selective_node();
        if has_partial_copies {
            selective = selective.with_partial_copies();
        }
        let mut complete = Node::new(PodRecords::All);
        for record in selective.store.clone() {
            complete.put(record);
        }

        for change in &changes {
            apply(&mut selective, change);
            let mut impatient = selective.clone();
            if has_partial_copies {
                // The store answers at once, but has not heard from the peers yet.
                impatient.deliver_identities_and_pods();
            }
            impatient.mesh.release_held_changes();
            impatient.pass();
            selective.settle();

            // Only a full pass drops the rule for the named port of a deleted pod.
            apply(&mut complete, change);
            complete.mesh.recompute();
            complete.settle();
            let mut recomputed = selective.clone();
            recomputed.maps = recomputed.mesh.desired();

            for pod in REMOTE_PODS {
                let node_of = |node: &Node| node.entry(pod).map(|entry| entry.node);
                prop_assert_eq!(node_of(&selective), node_of(&complete), "{:?}", pod);
                prop_assert_eq!(recomputed.verdicts(pod), complete.verdicts(pod), "{:?}", pod);
                prop_assert_eq!(selective.entry(pod), recomputed.entry(pod), "{:?}", pod);

                // A node that has not waited for its records only denies more.
                impatient.maps = impatient.mesh.desired();
                let verdicts = impatient.verdicts(pod).into_iter().zip(complete.verdicts(pod));
                for (is_allowed_early, is_allowed) in verdicts {
                    prop_assert!(is_allowed || !is_allowed_early, "{:?}", pod);
                }
            }
        }
    }
}

#[test]
fn each_kind_of_rule_reads_the_pods_that_it_needs_and_no_others() {
    const OUTSIDE_POD_CIDR: &str = "10.99.0.1";
    let all_of_b = ["10.2.1.127", "10.2.1.128", "10.2.2.7"];
    let web = || rule_for(&[("app", "web")]);
    let cluster_b = || rule_for(&[(CLUSTER_LABEL, "b")]);
    let web_in_b = || rule_for(&[("app", "web"), (CLUSTER_LABEL, "b")]);

    let for_other_pods = Policy {
        subject: selector(&[("app", "db")]),
        ..egress(web())
    };
    let for_ingress = Policy {
        ingress: Some(vec![web_in_b()]),
        ..Policy::default()
    };
    let deny = PolicyRule {
        deny: true,
        ..web_in_b()
    };
    let port_name = PolicyRule {
        port_names: vec![http_port_name()],
        ..cluster_b()
    };
    let mtls = PolicyRule {
        requires_mtls: true,
        ports: Some(vec![http_port()]),
        ..cluster_b()
    };
    let own_cluster = rule_for(&[("app", "web"), (CLUSTER_LABEL, "a")]);

    let cases: [(&str, Policy, &[&str]); 9] = [
        ("labels", egress(web()), &["10.2.1.128", "10.3.1.7"]),
        ("ingress", for_ingress, &["10.2.1.128"]),
        ("own cluster", egress(own_cluster), &[]),
        ("pods of other nodes", for_other_pods, &[]),
        ("whole cluster", egress(cluster_b()), &[]),
        ("everything", egress(PolicyRule::default()), &[]),
        ("deny", egress(deny), &all_of_b),
        ("port name", egress(port_name), &all_of_b),
        ("mTLS", egress(mtls), &all_of_b),
    ];
    for (name, rules, expected) in cases {
        let mut node = selective_node();
        node.put(policy("shop/rules", &rules));
        node.settle();
        assert_eq!(
            node.known_pods(),
            [expected, &[OUTSIDE_POD_CIDR]].concat(),
            "{name}"
        );

        node.delete(policy("shop/rules", &rules));
        node.settle();
        node.mesh.expire_interest();
        node.settle();
        assert_eq!(node.known_pods(), [OUTSIDE_POD_CIDR], "{name}");
    }
}

#[test]
fn a_node_reads_the_pods_that_require_mtls_from_its_pods() {
    let rules = AuthenticationRules {
        rules: vec![AuthenticationRule {
            subject: selector(&[("app", "web")]),
            is_ingress: true,
            peers: vec![selector(&[("app", "cart")])],
            ports: vec![http_port()],
        }],
    };
    let key = AuthenticationRules::copy_key(&cluster("b")).to_string();

    let mut node = selective_node();
    node.put((key, rules.encode()));
    node.settle();

    assert_eq!(node.known_pods(), ["10.2.1.128", "10.99.0.1"]);
}

#[test]
fn a_new_policy_and_the_changes_behind_it_wait_for_its_pods() {
    let [cart, web, ..] = REMOTE_PODS;
    let to_cluster = policy("shop/old", &egress(rule_for(&[(CLUSTER_LABEL, "b")])));
    let mut node = selective_node();
    node.put(to_cluster.clone());
    node.settle();

    // The operator replaces a broad policy with a narrow one. Both allow `web`.
    node.put(policy("shop/new", &egress(rule_for(&[("app", "web")]))));
    node.delete(to_cluster);
    node.pass();
    assert!(node.mesh.awaits_records());
    assert!(node.may_call(web) && node.may_call(cart));

    // The identities arrive first, and tell which pods are needed.
    node.deliver();
    node.pass();
    assert!(node.mesh.awaits_records());
    assert!(node.may_call(web) && node.may_call(cart));

    node.deliver();
    node.pass();
    assert!(!node.mesh.awaits_records());
    assert!(node.may_call(web) && !node.may_call(cart));
}

#[test]
fn a_change_waits_only_behind_changes_that_may_concern_the_same_pods() {
    const SHOP: &str = "shop";
    const BANK: &str = "bank";
    const CLUSTER: &str = "clusterwide.spec-1";

    // Each row has the scope of a policy that lacks its pods, the scopes of the later changes, and
    // whether the last of these changes and a new pod in `shop` have to wait.
    let cases: [(&str, &[&str], bool); 6] = [
        (SHOP, &[SHOP], true),
        (BANK, &[SHOP], false),
        (BANK, &[BANK, SHOP], false),
        (CLUSTER, &[SHOP], true),
        (BANK, &[CLUSTER], true),
        (BANK, &[CLUSTER, SHOP], true),
    ];
    for (first_scope, later_scopes, must_wait) in cases {
        let case = format!("{first_scope}, then {later_scopes:?}");
        let cart = REMOTE_PODS[0];
        let mut node = selective_node();

        let for_web = Policy {
            subject: selector(&[("app", "web")]),
            ..egress(rule_for(&[("app", "web")]))
        };
        node.put(policy(&format!("{first_scope}/slow"), &for_web));

        // Only the last change has an effect: it denies everything to the pod `cart`.
        let (last_scope, other_scopes) = later_scopes.split_last().unwrap();
        for scope in other_scopes {
            node.put(policy(&format!("{scope}/other"), &Policy::default()));
        }
        let isolation = Policy {
            subject: selector(&[("app", "cart")]),
            egress: Some(Vec::new()),
            ..Policy::default()
        };
        node.put(policy(&format!("{last_scope}/last"), &isolation));
        node.pass();

        assert_eq!(node.may_call(cart), must_wait, "{case}");
        assert_eq!(!node.may_start_pod(), must_wait, "{case}");

        node.deliver_identities_and_pods();
        node.pass();
        assert!(!node.may_call(cart), "{case}");
        assert!(node.may_start_pod(), "{case}");
    }
}

#[test]
fn a_relabelled_pod_is_never_denied_what_its_old_and_new_policies_allow() {
    let [cart, web, ..] = REMOTE_PODS;
    let for_db = Policy {
        subject: selector(&[("app", "db")]),
        ..egress(rule_for(&[("app", "web")]))
    };
    let new_identity = identity_record("a", 5, &[("app", "db")]);
    let new_pod = pod("shop/p0", identity("a", 5));

    // The two records arrive on different watches.
    for records in [[&new_identity, &new_pod], [&new_pod, &new_identity]] {
        let mut node = selective_node();
        node.put(policy("shop/db", &for_db));
        node.settle();
        assert!(!node.knows(web));

        for record in records {
            node.put(record.clone());
            node.pass();
            assert!(node.may_call(web));

            // Another pod that starts or stops must not end the wait.
            node.run_pods(2);
            node.pass();
            assert!(node.may_call(web));
        }

        let mut without_store = node.clone();
        assert!(without_store.mesh.release_held_changes());
        without_store.pass();
        assert!(!without_store.may_call(web) && !without_store.may_call(cart));

        node.deliver();
        node.pass();
        assert!(node.may_call(web));

        node.deliver();
        node.pass();
        assert!(node.may_call(web) && !node.may_call(cart));
        assert!(!node.mesh.awaits_records());
    }
}

#[test]
fn changes_that_follow_a_relabel_take_effect_after_it() {
    let [cart, web, ..] = REMOTE_PODS;
    let policy_for = |app, peer| {
        let rules = Policy {
            subject: selector(&[("app", app)]),
            ..egress(rule_for(&[("app", peer)]))
        };
        policy(&format!("shop/{app}"), &rules)
    };
    let old_policy = policy_for("cart", "nobody");
    let new_policy = policy_for("db", "web");
    let new_pod = pod("shop/p0", identity("a", 5));

    // Each row has the records that exist before the relabel, and the changes that follow it.
    let cases = [
        (
            "deleted policy",
            vec![new_policy.clone()],
            None,
            Some(old_policy.clone()),
        ),
        (
            "deleted pod",
            vec![new_policy.clone()],
            None,
            Some(new_pod.clone()),
        ),
        ("new policy", Vec::new(), Some(new_policy), None),
    ];
    for (case, earlier_records, put, deletion) in cases {
        let mut node = selective_node();
        node.put(identity_record("a", 5, &[("app", "db")]));
        node.put(old_policy.clone());
        for record in earlier_records {
            node.put(record);
        }
        node.settle();

        node.put(new_pod.clone());
        if let Some(record) = put {
            node.put(record);
        }
        if let Some(record) = deletion {
            node.delete(record);
        }
        for _ in 0..2 {
            node.pass();
            assert!(!node.may_call(cart), "{case}: the pod has no policy");
        }

        node.deliver_identities_and_pods();
        node.pass();
        assert!(node.may_call(web) && !node.may_call(cart), "{case}");
    }
}

#[test]
fn a_policy_that_cannot_wait_any_longer_only_denies_more() {
    let allow = egress(rule_for(&[("app", "web")]));
    let deny = Policy {
        egress_default_allow: true,
        ..egress(PolicyRule {
            deny: true,
            ..rule_for(&[("app", "cart")])
        })
    };

    for rules in [allow, deny] {
        let [cart, web, ..] = REMOTE_PODS;
        let mut node = selective_node();
        node.put(policy("shop/rules", &rules));

        assert!(node.mesh.release_held_changes());
        node.pass();
        assert!(node.mesh.awaits_records());
        assert!(!node.may_call(web) && !node.may_call(cart));

        node.settle();
        assert!(node.may_call(web) && !node.may_call(cart));
    }
}

#[test]
fn a_missing_record_means_a_deleted_pod_only_after_a_lookup() {
    let pod = REMOTE_PODS[0];
    let address = ip(pod.address);
    let is_deleted = |node: &Node| !node.knows(pod) && node.mesh.is_tracked()(address);

    let mut node = selective_node();
    assert!(!is_deleted(&node), "the record was never read");

    let lookup = node.mesh.pods_at([address]);
    node.mesh.look_up(&lookup);
    assert!(!is_deleted(&node), "the record is on its way");
    node.deliver();
    assert!(!is_deleted(&node), "the record is not in the maps yet");
    node.pass();
    assert!(node.knows(pod));

    node.mesh.expire_interest();
    node.settle();
    assert!(node.knows(pod), "a look-up lasts for a whole period");
    node.mesh.expire_interest();
    node.settle();
    assert!(
        !node.knows(pod) && !is_deleted(&node),
        "the look-up has expired"
    );

    node.delete(pod.record(0, 0));
    node.mesh.look_up(&lookup);
    node.settle();
    assert!(is_deleted(&node));
}

#[test]
fn a_pod_does_not_count_as_deleted_while_the_store_has_lost_its_cluster() {
    let pod = REMOTE_PODS[0];
    let marker = (lost_cache_key(&cluster("b")), Vec::new());
    let is_deleted = |node: &Node| node.mesh.is_tracked()(ip(pod.address));

    let mut node = selective_node();
    node.put(marker.clone());
    node.store.remove(&pod.record(0, 0).0);

    node.mesh.look_up(&node.mesh.pods_at([ip(pod.address)]));
    node.settle();
    assert!(!is_deleted(&node));

    node.delete(marker);
    assert!(is_deleted(&node));
}

#[test]
fn a_policy_does_not_rely_on_pods_that_are_being_dropped() {
    let web = REMOTE_PODS[1];
    let rules = policy("shop/rules", &egress(rule_for(&[("app", "web")])));
    let mut node = selective_node();
    node.put(rules.clone());
    node.settle();

    node.delete(rules.clone());
    node.mesh.expire_interest();
    node.pass();
    assert!(node.knows(web));

    node.put(rules);
    assert!(node.mesh.awaits_records());
}

#[test]
fn a_restarted_agent_requests_what_it_needs_before_its_first_pass() {
    let records = [
        identity_with("a", 0, CART),
        pod("shop/p0", identity("a", 0)),
        policy("shop/rules", &egress(rule_for(&[("app", "web")]))),
        local_service("shop/web", &global_service()),
    ];
    let restarted = |pod_records| {
        let mut mesh = mesh_with_nodes(records.clone());
        mesh.settings_mut().pod_records = pod_records;
        mesh.set_endpoints([(ip(LOCAL_PODS[0]), endpoint("shop/p0", 0))].into());
        mesh.resume_record_selection(Arc::default());
        mesh
    };

    let mut in_small_mesh = restarted(PodRecords::Auto);
    assert!(in_small_mesh.prepare_interest().selection.is_everything());
    assert!(in_small_mesh.awaits_records() && in_small_mesh.record_selection().is_everything());

    let mut mesh = restarted(PodRecords::Needed);
    let mut expected = RecordSelection::of(ANY_CLUSTER, Topic::AllIdentities);
    expected.insert(ANY_CLUSTER, Topic::ServicesIn("shop".into()));
    assert!(!mesh.prepare_interest().is_final);
    assert_eq!(**mesh.record_selection(), expected);

    put(&mut mesh, &identity_with("b", 1, WEB)).unwrap();
    mesh.set_loaded_records(Arc::new(expected.clone()));
    expected.insert("b", Topic::PodsWith(identity("b", 1)));
    assert!(mesh.prepare_interest().is_final && mesh.awaits_records());
    assert_eq!(**mesh.record_selection(), expected);
}

#[test]
fn each_selector_reads_the_identities_that_it_may_match_and_no_others() {
    const NAME_LABEL: &str = "io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name";

    type Conditions = &'static [(&'static str, &'static str)];
    let all = [("b", 0), ("b", 1), ("b", 2), ("c", 0), ("c", 1)];
    let cases: [(Conditions, &[(&str, u32)]); 7] = [
        (&[("app", "web")], &all),
        (&[("app", "web"), (CLUSTER_LABEL, "b")], &all[..3]),
        (&[(NAMESPACE_LABEL, "bank")], &[("b", 2)]),
        (&[(NAME_LABEL, "bank")], &[("b", 2)]),
        (
            &[(NAMESPACE_LABEL, "shop"), (CLUSTER_LABEL, "c")],
            &all[3..],
        ),
        (&[("app", "web"), (CLUSTER_LABEL, "a")], &[]),
        (&[("app", "web"), (CLUSTER_LABEL, "unknown")], &[]),
    ];

    for (conditions, expected) in cases {
        let mut node = selective_node();
        node.put(identity_with("b", 2, WEB));
        node.put(policy("shop/rules", &egress(rule_for(conditions))));
        node.settle();

        assert_eq!(node.known_identities(), expected, "{conditions:?}");
        assert_eq!(node.mesh.record_selection().is_empty(), expected.is_empty());
    }
}

#[test]
fn a_new_pod_waits_for_the_identities_and_then_for_the_pods_of_its_policies() {
    let web = REMOTE_PODS[1];
    let mut node = selective_node();
    node.run_pods(0);
    node.settle();
    node.put(policy("shop/rules", &egress(rule_for(&[("app", "web")]))));
    node.settle();

    node.run_pods(1);
    for _ in 0..2 {
        node.pass();
        assert!(!node.may_start_pod());

        node.deliver();
        assert!(!node.may_start_pod(), "the records are not in the maps yet");
    }
    node.pass();
    assert!(node.may_start_pod() && node.may_call(web));
}

#[test]
fn a_lookup_brings_the_labels_of_a_pod_for_a_while() {
    for (pod, expected) in [(REMOTE_PODS[1], ("b", 1)), (REMOTE_PODS[4], ("c", 0))] {
        let mut node = selective_node();
        node.look_up(pod);
        assert_eq!(node.known_identities(), [expected]);

        // The next flow prolongs the look-up.
        for has_flow in [true, true, false] {
            node.mesh.expire_interest();
            node.settle();
            assert_eq!(node.known_identities(), [expected]);

            if has_flow {
                node.look_up(pod);
            }
        }
        node.mesh.expire_interest();
        node.settle();
        assert_eq!(node.known_identities(), []);
    }
}

#[test]
fn a_node_reads_the_backends_of_a_namespace_while_it_has_a_global_service_there() {
    let backends = [(REMOTE_PODS[0].address, vec![HTTP])];
    let is_read = |node: &Node, name| {
        let (key, value) = service_record("b", name, &backends);
        node.delivered.delivers(key.as_bytes(), &value)
    };
    let backend_count = |node: &Node| {
        let services = node.maps.services.values();
        services
            .map(|service| service.backends.len())
            .sum::<usize>()
    };

    let mut node = selective_node();
    node.put(service_record("b", "shop/web", &backends));
    let not_global = LocalService {
        global: false,
        ..global_service()
    };
    node.put(local_service("shop/web", &not_global));
    node.settle();
    assert!(!is_read(&node, "shop/web"));

    node.put(local_service("shop/web", &global_service()));
    assert!(node.mesh.awaits_records());
    for _ in 0..3 {
        node.settle();
        assert_eq!(backend_count(&node), 1);
        assert!(!is_read(&node, "bank/web"));
        node.mesh.expire_interest();
    }

    node.put(local_service("shop/web", &not_global));
    node.settle();
    assert!(!is_read(&node, "shop/web"));
}

#[test]
fn connections_to_a_lost_node_are_closed_without_the_pods_record() {
    let [lost, _, other, ..] = REMOTE_PODS;
    let mut node = selective_node();
    node.put(local_service("shop/web", &global_service()));
    node.put(service_record(
        "b",
        "shop/web",
        &[(other.address, vec![HTTP])],
    ));
    node.settle();

    let service = ServiceKey {
        address: address("10.96.0.1"),
        port: 80u16.to_be_bytes(),
        protocol: TCP,
        scope: ServiceKey::INTERNAL,
    };
    let is_stale = |events: &BackendEvents| {
        let is_tracked = node.mesh.is_tracked();
        let backend = address(lost.address);
        node.maps
            .is_stale(&service, backend, service.port, events, |ip| {
                is_tracked(ip.into())
            })
    };
    let node_is_lost = BackendEvents {
        lost_nodes: [node.entry(lost).unwrap().node].into(),
        ..BackendEvents::default()
    };

    assert!(!node.knows(lost));
    assert!(!is_stale(&BackendEvents::default()));
    assert!(is_stale(&node_is_lost));
}

const HTTP: Port = ("http", Protocol::Tcp, 80);

fn global_service() -> LocalService {
    LocalService {
        global: true,
        addresses: vec![ip("10.96.0.1")],
        ports: vec![local_port(HTTP)],
        ..LocalService::default()
    }
}

#[test]
fn the_proxy_knows_its_backends_until_they_are_deleted() {
    let backend = REMOTE_PODS[0];
    let mut service = global_service();
    service.balance.per_request = Some(Box::default());

    let mut node = selective_node();
    node.put(local_service("shop/web", &service));
    node.settle();
    node.put(service_record(
        "b",
        "shop/web",
        &[(backend.address, vec![HTTP])],
    ));
    let identity_in_proxy = |node: &Node| {
        let frontend = node.balanced.frontends.values().next().unwrap();
        frontend.backends[0].identity
    };

    // Rules for the whole cluster allow the backend before its record has arrived.
    node.pass();
    assert_eq!(identity_in_proxy(&node), unknown_pod("b"));
    node.settle();
    assert_eq!(identity_in_proxy(&node), identity("b", 0));

    node.put(service_record("b", "shop/web", &[]));
    node.settle();
    node.mesh.expire_interest();
    node.settle();
    assert!(node.knows(backend) && node.balanced.deleted_backends.is_empty());

    node.delete(backend.record(0, 0));
    node.settle();
    assert_eq!(node.balanced.deleted_backends, [ip(backend.address)]);
}

/// The apiserver lists a pod that it has copied with its namespace only after the pod's deletion.
#[test]
fn the_proxy_learns_of_a_deleted_backend_when_the_store_confirms_the_deletion() {
    let backend = REMOTE_PODS[0];
    let copy_with = |addresses: &[IpAddr]| {
        let copy = PartialCopy {
            namespaces: ["shop".to_owned()].into(),
            addresses: addresses.iter().copied().collect(),
            refused: None,
        };
        (PartialCopy::key(&cluster("b")), copy.encode())
    };

    for leaves_service_first in [true, false] {
        let mut service = global_service();
        service.balance.per_request = Some(Box::default());
        let backends = [(backend.address, vec![HTTP])];

        let mut node = selective_node();
        node.put(copy_with(&[]));
        node.put(local_service("shop/web", &service));
        node.put(service_record("b", "shop/web", &backends));
        node.settle();

        if leaves_service_first {
            node.put(service_record("b", "shop/web", &[]));
            node.settle();
        }
        node.delete(backend.record(0, 0));
        node.settle();
        node.put(service_record("b", "shop/web", &[]));
        node.mesh.expire_interest();
        node.settle();
        assert!(node.balanced.deleted_backends.is_empty());

        node.put(copy_with(&[ip(backend.address)]));
        node.settle();
        assert_eq!(node.balanced.deleted_backends, [ip(backend.address)]);
        assert!(node.balanced.vanished_backends.is_empty());
    }
}

#[test]
fn a_connection_limit_knows_the_pods_of_its_backends() {
    let backend = REMOTE_PODS[0];
    let mut service = global_service();
    service.balance.failover.passive_health.max_connections = 10;

    let mut node = selective_node();
    node.put(local_service("shop/web", &service));
    node.put(service_record(
        "b",
        "shop/web",
        &[(backend.address, vec![HTTP])],
    ));
    node.settle();

    let called = node
        .mesh
        .called_services(None)
        .into_values()
        .next()
        .unwrap();
    assert_eq!(called.own_pods, [address(backend.address)].into());
}

#[test]
fn a_mesh_counts_as_large_above_1000_remote_nodes_and_until_it_has_750() {
    let extra_node = |number: u32| {
        let [_, _, high, low] = number.to_be_bytes();
        let node_ip = format!("172.20.{high}.{low}");
        let pod_cidr = format!("10.{}.{low}.0/24", 100 + high);
        node("c", &format!("n{number}"), &node_ip, &pod_cidr)
    };
    let mut node = Node::new(PodRecords::Auto);
    node.put(REMOTE_PODS[0].record(0, 0));

    let mut count = 3;
    for (remote_nodes, reads_all) in [(1000, true), (1001, false), (750, false), (749, true)] {
        for number in count..remote_nodes {
            node.put(extra_node(number));
        }
        for number in remote_nodes..count {
            node.delete(extra_node(number));
        }
        count = remote_nodes;

        node.settle();
        assert_eq!(node.knows(REMOTE_PODS[0]), reads_all, "{remote_nodes}");
    }
}

#[test]
fn only_pods_of_other_clusters_are_looked_up() {
    let node = selective_node();
    let others = ["10.1.2.9", "172.30.2.1", "10.2.1.1", "192.0.2.1"];
    let addresses: [IpAddr; 4] = others.map(ip);

    assert_eq!(node.mesh.pods_at(addresses), RecordSelection::default());
}

#[test]
fn a_new_policy_waits_until_the_store_has_copied_its_pods() {
    let [cart, web, ..] = REMOTE_PODS;
    let in_shop = rule_for(&[("app", "web"), (NAMESPACE_LABEL, "shop")]);
    let in_any_namespace = rule_for(&[("app", "web")]);

    for rule in [in_shop, in_any_namespace] {
        let mut node = selective_node().with_partial_copies();
        node.put(policy("shop/rules", &egress(rule)));
        node.deliver_identities_and_pods();
        node.pass();
        assert!(node.mesh.awaits_records() && !node.may_start_pod());
        assert!(node.may_call(web) && node.may_call(cart));

        node.settle();
        assert!(node.may_start_pod());
        assert!(node.may_call(web) && !node.may_call(cart));
    }
}

#[test]
fn each_kind_of_deny_rule_fails_closed_until_its_records_arrive() {
    let [denied, other, ..] = REMOTE_PODS;
    let by_service = PolicyRule {
        services: vec![ServiceName {
            namespace: Some(object("shop")),
            name: object("web"),
        }],
        ..PolicyRule::default()
    };
    let cases = [
        ("identity", rule_for(&[("app", "cart")])),
        (
            "pod label",
            rule_for(&[("app", "cart"), (INDEX_LABEL, "0")]),
        ),
        ("service", by_service),
    ];

    for (case, rule) in cases {
        let mut node = selective_node();
        node.put(service_record(
            "b",
            "shop/web",
            &[(denied.address, vec![HTTP])],
        ));
        node.put(local_service("shop/web", &global_service()));

        let rules = Policy {
            egress_default_allow: true,
            pod_labels: [INDEX_LABEL.to_owned()].into(),
            ..egress(PolicyRule { deny: true, ..rule })
        };
        node.put(policy("shop/rules", &rules));
        node.mesh.release_held_changes();
        node.pass();
        assert!(!node.may_call(denied), "{case}");

        node.settle();
        assert!(!node.may_call(denied) && node.may_call(other), "{case}");
    }
}

#[test]
fn only_records_that_policies_or_services_need_count_as_progress() {
    let mut node = selective_node();
    let load = |node: &mut Node| {
        let selection = Arc::clone(node.mesh.record_selection());
        node.mesh.set_loaded_records(selection)
    };

    node.put(policy("shop/rules", &egress(rule_for(&[("app", "web")]))));
    assert!(load(&mut node));

    node.mesh
        .look_up(&node.mesh.pods_at([ip(REMOTE_PODS[0].address)]));
    assert!(!load(&mut node));
}

#[test]
fn a_node_that_reads_all_identities_still_asks_for_the_copy_of_a_namespace() {
    let mut node = selective_node().with_partial_copies();
    node.put(policy("shop/any", &egress(rule_for(&[("app", "web")]))));
    node.settle();

    let in_bank = rule_for(&[("app", "web"), (NAMESPACE_LABEL, "bank")]);
    let rules = Policy {
        ingress: Some(vec![in_bank]),
        ..Policy::default()
    };
    node.put(policy("shop/bank", &rules));
    node.settle();

    assert!(node.copied.has("b", &Topic::Namespace("bank".into())));
}

#[test]
fn nothing_waits_for_a_stale_peer_and_its_missing_records_only_deny() {
    let [cart, web, ..] = REMOTE_PODS;
    let allow = egress(rule_for(&[("app", "web"), (CLUSTER_LABEL, "b")]));

    for rules in [allow, deny_cart_in_b()] {
        let mut node = selective_node().with_partial_copies();
        let stale = (StalePeer::key(&cluster("b")).to_string(), Vec::new());
        node.put(policy("shop/rules", &rules));
        node.put(stale.clone());

        node.deliver_identities_and_pods();
        node.pass();
        assert!(!node.mesh.awaits_records() && node.may_start_pod());
        assert!(!node.may_call(web) && !node.may_call(cart));
        assert_eq!(node.mesh.peers_with_missing_records(), [&cluster("b")]);

        node.delete(stale);
        node.settle();
        assert!(node.may_call(web) && !node.may_call(cart));
        assert!(node.mesh.peers_with_missing_records().is_empty());
    }
}

/// Returns the record which says that the store has no room for `growth` of its empty copy of peer b.
fn refusal(growth: Growth) -> Record {
    let copy = PartialCopy {
        refused: Some(growth),
        ..PartialCopy::default()
    };
    (PartialCopy::key(&cluster("b")), copy.encode())
}

fn deny_cart_in_b() -> Policy {
    Policy {
        egress_default_allow: true,
        ..egress(PolicyRule {
            deny: true,
            ..rule_for(&[("app", "cart"), (CLUSTER_LABEL, "b")])
        })
    }
}

#[test]
fn a_node_waits_only_for_records_that_the_store_has_room_for() {
    let named = egress(rule_for(&[(NAMESPACE_LABEL, "shop"), (CLUSTER_LABEL, "b")]));

    // Each row has a new policy, what the store refuses, and whether the policy waits.
    let rows = [
        (deny_cart_in_b(), Growth::Broad, false),
        (named.clone(), Growth::Broad, true),
        (named, Growth::Named, false),
    ];
    for (rules, growth, is_waiting) in rows {
        let mut node = selective_node().with_partial_copies();
        node.put(policy("shop/rules", &rules));
        node.put(refusal(growth));

        node.deliver_identities_and_pods();
        node.pass();
        assert_eq!(
            node.mesh.awaits_records(),
            is_waiting,
            "{growth:?}: {rules:?}"
        );
    }
}

#[test]
fn why_says_when_the_store_cannot_copy_a_record() {
    let stale = (StalePeer::key(&cluster("b")).to_string(), Vec::new());
    let obstacles = [
        (stale, "the store of cluster b is unreachable"),
        (refusal(Growth::Named), "the store of cluster a has no room"),
    ];
    let destinations = [
        Destination::Address(ip(REMOTE_PODS[1].address)),
        Destination::Pod {
            cluster: cluster("b"),
            pod: named("shop/p"),
        },
        Destination::Service {
            service: named("shop/web"),
            cluster: Some(cluster("b")),
        },
    ];

    for (obstacle, expected_advice) in obstacles {
        let mut node = selective_node().with_partial_copies();
        node.put(obstacle);
        node.put(policy("shop/rules", &deny_cart_in_b()));
        node.put(local_service("shop/web", &global_service()));
        node.deliver_identities_and_pods();
        node.pass();

        for destination in &destinations {
            let question = question("shop/p0", destination.clone(), 80);
            let trace = format!("{:#?}", node.mesh.depart(&node.maps, false, &question));
            assert!(trace.contains(expected_advice), "{destination:?}: {trace}");
        }
    }
}

#[test]
fn a_pod_that_the_store_has_not_copied_does_not_count_as_deleted() {
    let pod = REMOTE_PODS[0];
    let is_deleted = |node: &Node| !node.knows(pod) && node.mesh.is_tracked()(ip(pod.address));

    let mut node = selective_node().with_partial_copies();
    let lookup = node.mesh.pods_at([ip(pod.address)]);
    node.mesh.look_up(&lookup);
    node.deliver();
    node.pass();
    assert!(!node.mesh.has_looked_up(&lookup) && !is_deleted(&node));

    node.settle();
    assert!(node.mesh.has_looked_up(&lookup) && node.knows(pod));

    node.delete(pod.record(0, 0));
    node.settle();
    assert!(is_deleted(&node));
}

#[test]
fn a_node_that_reads_all_records_notices_a_partial_copy() {
    for (pod_records, is_mismatch) in [(PodRecords::All, true), (PodRecords::Needed, false)] {
        let mut node = Node::new(pod_records);
        assert!(!node.mesh.expects_complete_copies_in_vain());

        node.put((
            PartialCopy::key(&cluster("b")),
            PartialCopy::default().encode(),
        ));
        assert_eq!(node.mesh.expects_complete_copies_in_vain(), is_mismatch);
    }
}
