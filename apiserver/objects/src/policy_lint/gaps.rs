//! Finds gaps (the parts of a policy that cannot be evaluated) and describes the traffic they block.
//!
//! This module works on the raw manifest, because the parsed policy no longer contains these parts.

use serde_json::Value;

use crate::model::label_keys::NAMESPACE_LABEL;
use crate::model::{Effect, FieldError, FieldPath, Warnings};
use crate::source::PolicyManifest;

/// Maximum number of times a policy is parsed again to find invalid fields that earlier invalid
/// fields have hidden.
const MAX_ROUNDS: usize = 16;

/// Returns all gaps, which are the policy fields that cannot be evaluated. `parser_warnings` holds the
/// warnings of the parser, which stops at the first gap in each part of a policy.
pub(super) fn all_gaps(policy: &PolicyManifest, parser_warnings: Warnings) -> Warnings {
    let mut object = policy.object.clone();
    let mut gaps = parser_warnings;
    let mut checked_gaps = 0;

    for _ in 0..MAX_ROUNDS {
        let mut has_changed = false;
        for gap in gaps[checked_gaps..]
            .iter()
            .filter(|gap| Effect::of(gap).is_some())
        {
            has_changed |= remove(&mut object, &gap.path).is_some();
        }
        checked_gaps = gaps.len();

        let mut new_gaps = Warnings::new();
        if !has_changed || policy.read(&object, &mut new_gaps).is_err() {
            break;
        }
        // The policy was parsed again with its invalid fields removed. Ignore new warnings about
        // the parents of those fields, because the removal itself may have caused them.
        new_gaps.retain(|new| !gaps.iter().any(|known| known.path.starts_with(&new.path)));
        gaps.extend(new_gaps);
    }
    gaps
}

/// Removes the field at `path` from a manifest. List elements are never removed, so that their
/// siblings keep their paths.
fn remove(object: &mut Value, path: &FieldPath) -> Option<Value> {
    let segments: Vec<_> = path.segments().collect();
    let (field, parents) = segments.split_last()?;
    let parent = parents
        .iter()
        .try_fold(object, |value, segment| match value {
            Value::Array(list) => list.get_mut(segment.parse::<usize>().ok()?),
            other => other.get_mut(*segment),
        })?;
    parent.as_object_mut()?.remove(*field)
}

/// Describes which workloads lose which traffic because the policy field in `gap` cannot be
/// evaluated. Returns `None` if no traffic is lost.
pub(super) fn loss(policy: &PolicyManifest, gap: &FieldError) -> Option<String> {
    // Find the policy spec that contains the invalid field.
    let segments: Vec<_> = gap.path.segments().collect();
    let (spec, path_in_spec) = match segments[..] {
        ["spec", ref path_in_spec @ ..] => (&policy.object["spec"], path_in_spec),
        ["specs", index, ref path_in_spec @ ..] => (
            &policy.object["specs"][index.parse::<usize>().ok()?],
            path_in_spec,
        ),
        _ => return None,
    };

    let namespace = policy.object["metadata"]["namespace"]
        .as_str()
        .unwrap_or("default");
    let namespace = (!policy.id.is_cluster_scoped()).then_some(namespace);
    let selected_workloads = describe_subject(spec, namespace);

    // The path of a rule starts with its list and index, such as `ingressDeny` and `0`.
    let rule_list = path_in_spec.first().copied().unwrap_or_default();
    let direction = rule_list.trim_end_matches("Deny");
    let is_allow_rule = !rule_list.ends_with("Deny");
    let is_tiered = spec.get("tier").is_some();
    let denies_by_default = !is_tiered && spec["enableDefaultDeny"][direction] != false;

    match Effect::of(gap)? {
        Effect::PodsAreClosed | Effect::NodesAreClosed | Effect::PolicyAllowsNothing => {
            Some(format!("{selected_workloads} lose all traffic"))
        }
        Effect::RuleDeniesAll if is_tiered => Some(format!(
            "the selected pods lose all {direction} traffic that no earlier rule matches"
        )),
        Effect::RuleDeniesAll => Some(format!("{selected_workloads} lose all {direction} traffic")),
        Effect::PartAllowsNothing | Effect::PartMatchesNothing | Effect::RuleAllowsNothing
            if is_allow_rule && denies_by_default =>
        {
            let rule = &spec[rule_list][path_in_spec.get(1)?.parse::<usize>().ok()?];
            let path_in_rule = &path_in_spec[2..];
            let peers = peers(rule, path_in_rule, namespace);
            let ports = ports(rule, path_in_rule);
            let (clients, servers) = if direction == "ingress" {
                (peers, selected_workloads)
            } else {
                (selected_workloads, peers)
            };
            Some(format!(
                "{clients} can no longer reach {servers}{ports}, unless another rule allows it"
            ))
        }
        _ => None,
    }
}

/// Describes the pods or nodes that a policy spec applies to.
fn describe_subject(spec: &Value, namespace: Option<&str>) -> String {
    let pod_selector = spec
        .get("endpointSelector")
        .or_else(|| spec.get("podSelector"));
    match (pod_selector, spec.get("nodeSelector")) {
        (None, Some(nodes)) => selected("nodes", nodes, None),
        (pods, _) => selected("pods", pods.unwrap_or(&Value::Null), namespace),
    }
}

/// Returns the elements of the list `parent[field]` that an invalid policy field affects. `gap` is
/// the path from `parent` to the invalid field. If it points into one element, returns that element
/// with the rest of the path. Otherwise, returns all elements.
fn concerned<'a>(
    parent: &'a Value,
    field: &str,
    gap: &'a [&'a str],
) -> Vec<(&'a Value, &'a [&'a str])> {
    let list = parent[field].as_array().map_or(&[][..], Vec::as_slice);
    match gap {
        [first, index, rest @ ..] if *first == field => index
            .parse()
            .ok()
            .and_then(|index: usize| list.get(index))
            .map(|element| (element, rest))
            .into_iter()
            .collect(),
        _ => list.iter().map(|element| (element, &[][..])).collect(),
    }
}

fn peers(rule: &Value, gap: &[&str], namespace: Option<&str>) -> String {
    let fields = rule.as_object().into_iter().flat_map(serde_json::Map::keys);
    let fields = fields.filter_map(|field| {
        Some((
            field,
            field
                .strip_prefix("from")
                .or_else(|| field.strip_prefix("to"))?,
        ))
    });
    let peers = fields
        .filter(|(_, kind)| !kind.starts_with("Port"))
        .flat_map(|(field, kind)| {
            concerned(rule, field, gap)
                .into_iter()
                .map(move |(peer, _)| describe_peer(field, kind, peer, namespace))
        });

    let peers = listed(peers.collect());
    if peers.is_empty() {
        "all peers".to_owned()
    } else {
        peers
    }
}

/// Describes one peer of a policy rule for a lint message. `kind` is the name of the peer's `field`
/// without the `from` or `to` prefix.
fn describe_peer(field: &str, kind: &str, peer: &Value, namespace: Option<&str>) -> String {
    const NAME_POINTERS: [&str; 5] = [
        "/cidr",
        "/ipBlock/cidr",
        "/matchName",
        "/matchPattern",
        "/k8sService/serviceName",
    ];

    match kind {
        "Endpoints" => selected("pods", peer, namespace),
        "Nodes" => selected("nodes", peer, None),
        "" if peer.get("ipBlock").is_none() => {
            let namespace = if peer.get("namespaceSelector").is_none() {
                namespace
            } else {
                None
            };
            selected("pods", &peer["podSelector"], namespace)
        }
        "Entities" => format!("the entity {}", text(peer)),
        _ => NAME_POINTERS
            .into_iter()
            .find_map(|pointer| peer.pointer(pointer))
            .or(peer.is_string().then_some(peer))
            .map_or_else(|| format!("the peers in {field}"), text),
    }
}

fn ports(rule: &Value, gap: &[&str]) -> String {
    let lists = concerned(rule, "toPorts", gap)
        .into_iter()
        .chain([(rule, gap)]);
    let ports = lists
        .flat_map(|(list, gap)| concerned(list, "ports", gap))
        .map(|(port, _)| {
            let protocol = port["protocol"]
                .as_str()
                .map_or_default(|protocol| format!("/{protocol}"));
            let number = text(&port["port"]);
            format!(
                "{number}{protocol}{}",
                if number == "53" { " (DNS)" } else { "" }
            )
        });

    let ports = listed(ports.collect());
    if ports.is_empty() {
        ports
    } else {
        format!(" at port {ports}")
    }
}

/// Describes a label selector, for example as `pods with app=web in namespace shop`. `namespace` is
/// the default that is shown unless the selector has its own condition on the namespace.
fn selected(noun: &str, selector: &Value, mut namespace: Option<&str>) -> String {
    let mut conditions = Vec::new();
    let mut selected_namespace = None;
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        // Strip the label's source prefix, such as `k8s:`.
        match key.rsplit(':').next().unwrap_or(key) {
            NAMESPACE_LABEL => selected_namespace = Some(text(value)),
            key => conditions.push(format!("{key}={}", text(value))),
        }
    }

    for expression in selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let key = text(&expression["key"]);
        let values = expression["values"].as_array().into_iter().flatten();
        if key.ends_with(NAMESPACE_LABEL) {
            namespace = None;
        }
        let words: Vec<_> = [key, text(&expression["operator"])]
            .into_iter()
            .chain(values.map(text))
            .collect();
        conditions.push(words.join(" "));
    }

    let place = selected_namespace
        .as_deref()
        .or(namespace)
        .map_or_default(|name| format!(" in namespace {name}"));
    if conditions.is_empty() {
        format!("all {noun}{place}")
    } else {
        format!("{noun} with {}{place}", conditions.join(", "))
    }
}

/// Joins the first few items with "and", and replaces the remaining items with their count.
fn listed(mut items: Vec<String>) -> String {
    const MAX_ITEMS: usize = 4;
    items.dedup();
    if items.len() > MAX_ITEMS {
        let more = items.split_off(MAX_ITEMS - 1).len();
        items.push(format!("{more} more"));
    }
    items.join(" and ")
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
