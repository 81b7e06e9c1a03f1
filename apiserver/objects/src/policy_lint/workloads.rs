//! Groups the pods of all clusters into workloads, which are sets of pods with the same labels.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, LabelExpression, LabelOperator, Labels, NamespacedName, ObjectName,
    Selector,
};

use crate::identities::{LabelFilter, identity_labels};
use crate::model::gateway::Plan;
use crate::model::label_keys::NAMESPACE_LABEL;
use crate::model::{Objects, Pod, Service, in_namespace};

/// The labels of a pod that are not part of its security identity.
type OtherLabels = BTreeMap<String, String>;

/// A group of pods that have the same security identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Workload {
    pub cluster: ClusterName,
    pub labels: Labels,
    pub host_network: bool,
    /// A global service that shares these pods with other clusters as backends, if there is one.
    pub global_service: Option<NamespacedName>,
}

/// The workloads of all clusters.
#[derive(Clone, Debug, Default)]
pub struct Workloads {
    by_namespace: BTreeMap<String, BTreeMap<Workload, BTreeSet<OtherLabels>>>,
    /// The labels of the nodes in the policies' own cluster.
    pub(super) nodes: BTreeSet<BTreeMap<String, String>>,
    pub(super) are_unknown: bool,
}

impl Workloads {
    /// Returns an empty set of workloads that is marked as unknown. It is used to lint policy files
    /// without a cluster, where there are no pods to check selectors against.
    pub fn unknown() -> Self {
        Self {
            are_unknown: true,
            ..Self::default()
        }
    }

    /// Records the nodes, pods and Gateways of the local cluster, so that policy selectors can be
    /// checked against their labels. Terminated pods are left out.
    pub fn add_own(&mut self, objects: &Objects, cluster: &ClusterName, filter: &LabelFilter) {
        self.nodes
            .extend(objects.nodes.values().map(|node| node.labels.clone()));

        // Network policies treat a Gateway as if it ran a pod on every node. These pods all have
        // the same labels, so one pod on a placeholder node is enough to check which selectors
        // match.
        let has_addresses = true;
        let is_ready = true;
        let plan = Plan::new(objects, has_addresses);
        let node = ObjectName::new("any").ok();
        let gateway_pods = plan
            .gateways
            .values()
            .filter_map(|gateway| gateway.pod(node.as_ref()?, &[], is_ready));
        let gateway_pods: Vec<_> = gateway_pods.collect();

        let mut labels_of_namespaces = BTreeMap::new();
        for pod in objects
            .pods
            .values()
            .map(|pod| &**pod)
            .filter(|pod| !pod.readiness.ended)
            .chain(&gateway_pods)
        {
            let namespace = &pod.name.namespace;
            let namespace_labels = labels_of_namespaces
                .entry(namespace.clone())
                .or_insert_with(|| objects.namespace_labels(namespace));
            let Ok(labels) = identity_labels(pod, namespace_labels, cluster, filter) else {
                continue;
            };

            let workload = Workload {
                cluster: cluster.clone(),
                labels,
                host_network: pod.host_network,
                global_service: global_service(objects, pod),
            };
            let non_identity_labels: OtherLabels = pod
                .labels
                .iter()
                .filter(|(key, _)| !filter.is_relevant(key))
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect();
            self.add(workload, Some(non_identity_labels));
        }
    }

    /// Records a pod as a member of `workload`. For pods in connected clusters, only the labels of the
    /// security identity are known.
    pub fn add(&mut self, workload: Workload, other_labels: Option<OtherLabels>) {
        let namespace = workload
            .labels
            .get(NAMESPACE_LABEL)
            .map(|label| label.value().to_owned());
        let workloads = self
            .by_namespace
            .entry(namespace.unwrap_or_default())
            .or_default();
        workloads.entry(workload).or_default().extend(other_labels);
    }

    /// Returns the workloads whose pod labels match `selector`.
    pub(super) fn selected_by<'a>(
        &'a self,
        selector: &Selector,
    ) -> impl Iterator<Item = &'a Workload> {
        self.candidates(selector).filter_map(|(workload, pods)| {
            let mut expressions = selector.expressions.iter();
            expressions
                .all(|expression| holds(expression, workload, pods))
                .then_some(workload)
        })
    }

    /// Returns the workloads in all namespaces that `selector` can match.
    fn candidates<'a>(
        &'a self,
        selector: &Selector,
    ) -> impl Iterator<Item = (&'a Workload, &'a BTreeSet<OtherLabels>)> {
        let named = values(selector, NAMESPACE_LABEL);
        let namespaces = self.by_namespace.iter();
        let namespaces = namespaces
            .filter(move |(namespace, _)| named.is_none_or(|named| named.contains(namespace)));
        namespaces.flat_map(|(_, workloads)| workloads)
    }

    /// Explains why a selector matches no pod. The explanation is the first that applies: the selected
    /// namespace and cluster have no pods, the matching pods are in another namespace, or no pod has
    /// a required label.
    pub(super) fn missing(&self, selector: &Selector) -> String {
        let limited_to = |noun, key| match values(selector, key) {
            Some(values) => format!("{noun} {}", values.join(" or ")),
            None => format!("any {noun}"),
        };
        let scope = format!(
            "{} of {}",
            limited_to("namespace", NAMESPACE_LABEL),
            limited_to("cluster", CLUSTER_LABEL)
        );

        let is_scope = |expression: &LabelExpression| {
            matches!(expression.key.key.as_str(), NAMESPACE_LABEL | CLUSTER_LABEL)
        };
        let scope_selector = Selector {
            expressions: selector
                .expressions
                .iter()
                .filter(|expression| is_scope(expression))
                .cloned()
                .collect(),
        };
        if self.selected_by(&scope_selector).next().is_none() {
            return format!("there are no pods in {scope}");
        }

        let any_namespace_selector = Selector {
            expressions: selector
                .expressions
                .iter()
                .filter(|expression| expression.key.key != NAMESPACE_LABEL)
                .cloned()
                .collect(),
        };
        let other_namespace = self
            .selected_by(&any_namespace_selector)
            .find_map(|workload| workload.labels.get(NAMESPACE_LABEL));
        if let Some(namespace) = other_namespace {
            let namespace = namespace.value();
            return format!("such pods are not in {scope}, but in namespace {namespace}");
        }

        // Try each label condition on its own, to find a condition that no pod in scope meets.
        let mut conditions = selector
            .expressions
            .iter()
            .filter(|expression| !is_scope(expression));
        let unmet_condition = conditions.find(|condition| {
            let mut expressions = scope_selector.expressions.clone();
            expressions.push((*condition).clone());
            self.selected_by(&Selector { expressions }).next().is_none()
        });
        match unmet_condition {
            Some(condition) => format!("no pod in {scope} has {}", describe(condition)),
            None => format!("no pod in {scope} has all of its labels"),
        }
    }
}

fn holds(expression: &LabelExpression, workload: &Workload, pods: &BTreeSet<OtherLabels>) -> bool {
    let mut pods = pods.iter().peekable();
    match pods.peek() {
        None => expression.holds(&workload.labels),
        Some(_) => pods.any(|others| expression.holds_for_pod(&workload.labels, others)),
    }
}

/// Returns the values that `selector` allows for the label `key`, if it has an `In` condition on it.
fn values<'a>(selector: &'a Selector, key: &str) -> Option<&'a [String]> {
    let mut expressions = selector.expressions.iter();
    let condition = expressions
        .find(|expression| expression.key.key == key && expression.operator == LabelOperator::In);
    condition.map(|expression| expression.values.as_slice())
}

/// Formats a label selector requirement in kubectl syntax.
fn describe(
    LabelExpression {
        key,
        operator,
        values,
    }: &LabelExpression,
) -> String {
    let key = &key.key;
    match (operator, &values[..]) {
        (LabelOperator::In, [value]) => format!("the label {key}={value}"),
        (LabelOperator::In, _) => format!(
            "the label {key} with one of the values {}",
            values.join(", ")
        ),
        (LabelOperator::NotIn, _) => format!("a value of {key} other than {}", values.join(", ")),
        (LabelOperator::Exists, _) => format!("the label {key}"),
        (LabelOperator::DoesNotExist, _) => format!("no label {key}"),
    }
}

/// Returns a global service that selects `pod` and shares its backends with other clusters.
fn global_service(objects: &Objects, pod: &Pod) -> Option<NamespacedName> {
    let selects = |service: &Service| {
        let mut selector = service.selector.iter();
        service.global
            && service.shared
            && !service.selector.is_empty()
            && selector.all(|(key, value)| pod.labels.get(key) == Some(value))
    };
    let mut services = in_namespace(&objects.services, &pod.name.namespace);
    services
        .find(|service| selects(service))
        .map(|service| service.name.clone())
}
