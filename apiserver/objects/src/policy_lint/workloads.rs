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

/// Pods with the same identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Workload {
    pub cluster: ClusterName,
    pub labels: Labels,
    pub host_network: bool,
    /// A service with backends in several clusters that these pods belong to.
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
    /// Returns a placeholder for linting files without a cluster, where selectors cannot be checked.
    pub fn unknown() -> Self {
        Self {
            are_unknown: true,
            ..Self::default()
        }
    }

    /// Adds the pods and Gateways of the policies' own cluster.
    pub fn add_own(&mut self, objects: &Objects, cluster: &ClusterName, filter: &LabelFilter) {
        self.nodes
            .extend(objects.nodes.values().map(|node| node.labels.clone()));

        let mut labels_of_namespaces = BTreeMap::new();
        // A Gateway has the same labels on each node.
        let plan = Plan::new(objects, true);
        let node = ObjectName::new("any").ok();
        let gateways = plan
            .gateways
            .values()
            .filter_map(|gateway| gateway.pod(node.as_ref()?, &[], true));
        let gateways: Vec<_> = gateways.collect();

        for pod in objects
            .pods
            .values()
            .map(|pod| &**pod)
            .filter(|pod| !pod.readiness.ended)
            .chain(&gateways)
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
            let other_labels = pod
                .labels
                .iter()
                .filter(|(key, _)| !filter.is_relevant(key));
            self.add(
                workload,
                Some(
                    other_labels
                        .map(|(key, value)| (key.to_owned(), value.to_owned()))
                        .collect(),
                ),
            );
        }
    }

    /// Adds a pod. For pods in connected clusters, only the identity labels are known.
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

    /// Returns the workloads with pods that a selector selects.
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

    /// Returns the workloads in the namespaces of a selector.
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

    /// Says why a selector selects no pod.
    pub(super) fn missing(&self, selector: &Selector) -> String {
        let limited_to = |noun, key| match values(selector, key) {
            Some(values) => format!("{noun} {}", values.join(" or ")),
            None => format!("any {noun}"),
        };
        let place = format!(
            "{} of {}",
            limited_to("namespace", NAMESPACE_LABEL),
            limited_to("cluster", CLUSTER_LABEL)
        );

        let is_place = |expression: &LabelExpression| {
            matches!(expression.key.key.as_str(), NAMESPACE_LABEL | CLUSTER_LABEL)
        };
        let in_place = Selector {
            expressions: selector
                .expressions
                .iter()
                .filter(|expression| is_place(expression))
                .cloned()
                .collect(),
        };
        if self.selected_by(&in_place).next().is_none() {
            return format!("there are no pods in {place}");
        }

        let elsewhere = Selector {
            expressions: selector
                .expressions
                .iter()
                .filter(|expression| expression.key.key != NAMESPACE_LABEL)
                .cloned()
                .collect(),
        };
        let elsewhere = self
            .selected_by(&elsewhere)
            .find_map(|workload| workload.labels.get(NAMESPACE_LABEL));
        if let Some(namespace) = elsewhere {
            let namespace = namespace.value();
            return format!("such pods are not in {place}, but in namespace {namespace}");
        }

        let mut conditions = selector
            .expressions
            .iter()
            .filter(|expression| !is_place(expression));
        let unmet = conditions.find(|condition| {
            let mut expressions = in_place.expressions.clone();
            expressions.push((*condition).clone());
            self.selected_by(&Selector { expressions }).next().is_none()
        });
        match unmet {
            Some(condition) => format!("no pod in {place} has {}", describe(condition)),
            None => format!("no pod in {place} has all of its labels"),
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

/// Returns the values of a label that a selector is limited to.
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
        (LabelOperator::NotIn, _) => format!("another value of {key} than {}", values.join(", ")),
        (LabelOperator::Exists, _) => format!("the label {key}"),
        (LabelOperator::DoesNotExist, _) => format!("no label {key}"),
    }
}

/// Returns a service with backends in several clusters that a pod belongs to.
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
