//! The parts of a policy that cannot be evaluated, and who loses which traffic by them.
//!
//! It describes the manifest itself, because the parsed policy no longer has these parts.

use serde_json::Value;

use crate::objects::label_keys::NAMESPACE_LABEL;
use crate::objects::{Effect, FieldError, FieldPath, Warnings};
use crate::source::PolicyManifest;

/// How many gaps may hide behind each other.
const MAX_ROUNDS: usize = 16;

/// Returns all gaps. `first` are the warnings of the parser, which stops at the first gap of each part.
pub(super) fn all_gaps(policy: &PolicyManifest, first: Warnings) -> Warnings {
    let (mut object, mut gaps, mut checked) = (policy.object.clone(), first, 0);
    for _ in 0..MAX_ROUNDS {
        let mut has_changed = false;
        for gap in gaps[checked..]
            .iter()
            .filter(|gap| Effect::of(gap).is_some())
        {
            has_changed |= remove(&mut object, &gap.path).is_some();
        }
        checked = gaps.len();
        let mut more = Warnings::new();
        if !has_changed || policy.read(&object, &mut more).is_err() {
            break;
        }
        // What is wrong with the rest of a part may come from the removal.
        more.retain(|new| !gaps.iter().any(|known| known.path.starts_with(&new.path)));
        gaps.extend(more);
    }
    gaps
}

/// Removes a field. Elements of lists stay, so that the others keep their paths.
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

/// Says who loses what; `None` if nobody does.
pub(super) fn loss(policy: &PolicyManifest, gap: &FieldError) -> Option<String> {
    let segments: Vec<_> = gap.path.segments().collect();
    let (spec, rest) = match segments[..] {
        ["spec", ref rest @ ..] => (&policy.object["spec"], rest),
        ["specs", at, ref rest @ ..] => (&policy.object["specs"][at.parse::<usize>().ok()?], rest),
        _ => return None,
    };
    let namespace = policy.object["metadata"]["namespace"]
        .as_str()
        .unwrap_or("default");
    let namespace = (!policy.id.is_cluster_scoped()).then_some(namespace);
    let subject = match (
        spec.get("endpointSelector")
            .or_else(|| spec.get("podSelector")),
        spec.get("nodeSelector"),
    ) {
        (None, Some(nodes)) => selected("nodes", nodes, None),
        (pods, _) => selected("pods", pods.unwrap_or(&Value::Null), namespace),
    };
    let field = rest.first().copied().unwrap_or_default();
    let direction = field.trim_end_matches("Deny");
    match Effect::of(gap)? {
        Effect::PodsAreClosed | Effect::NodesAreClosed | Effect::PolicyAllowsNothing => {
            Some(format!("{subject} lose all traffic"))
        }
        Effect::RuleDeniesAll => Some(format!("{subject} lose all {direction} traffic")),
        Effect::PartAllowsNothing | Effect::PartMatchesNothing | Effect::RuleAllowsNothing
            if field == direction && spec["enableDefaultDeny"][direction] != false =>
        {
            let rule = &spec[field][rest.get(1)?.parse::<usize>().ok()?];
            let (peers, ports) = (peers(rule, &rest[2..], namespace), ports(rule, &rest[2..]));
            let (clients, servers) = if direction == "ingress" {
                (peers, subject)
            } else {
                (subject, peers)
            };
            Some(format!(
                "{clients} can no longer reach {servers}{ports}, unless another rule allows it"
            ))
        }
        _ => None,
    }
}

/// Returns the elements of a list, or the one that `gap` is in, with the path of the gap in them.
fn concerned<'a>(
    parent: &'a Value,
    field: &str,
    gap: &'a [&'a str],
) -> Vec<(&'a Value, &'a [&'a str])> {
    let list = parent[field].as_array().map_or(&[][..], Vec::as_slice);
    match gap {
        [first, at, rest @ ..] if *first == field => at
            .parse()
            .ok()
            .and_then(|at: usize| list.get(at))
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
                .map(move |(peer, _)| match kind {
                    "Endpoints" => selected("pods", peer, namespace),
                    "Nodes" => selected("nodes", peer, None),
                    "" if peer.get("ipBlock").is_none() => selected(
                        "pods",
                        &peer["podSelector"],
                        namespace.filter(|_| peer.get("namespaceSelector").is_none()),
                    ),
                    "Entities" => format!("the entity {}", text(peer)),
                    _ => [
                        "/cidr",
                        "/ipBlock/cidr",
                        "/matchName",
                        "/matchPattern",
                        "/k8sService/serviceName",
                    ]
                    .into_iter()
                    .find_map(|pointer| peer.pointer(pointer))
                    .or(peer.is_string().then_some(peer))
                    .map_or_else(|| format!("the peers in {field}"), text),
                })
        });
    let peers = listed(peers.collect());
    if peers.is_empty() {
        "all peers".to_owned()
    } else {
        peers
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
                .map(|protocol| format!("/{protocol}"))
                .unwrap_or_default();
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

/// Such as `pods with app=web in namespace shop`.
fn selected(noun: &str, selector: &Value, mut namespace: Option<&str>) -> String {
    let (mut conditions, mut named) = (Vec::new(), None);
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        match key.rsplit(':').next().unwrap_or(key) {
            NAMESPACE_LABEL => named = Some(text(value)),
            key => conditions.push(format!("{key}={}", text(value))),
        }
    }
    for expression in selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let (key, values) = (
            text(&expression["key"]),
            expression["values"].as_array().into_iter().flatten(),
        );
        namespace = namespace.filter(|_| !key.ends_with(NAMESPACE_LABEL));
        let words: Vec<_> = [key, text(&expression["operator"])]
            .into_iter()
            .chain(values.map(text))
            .collect();
        conditions.push(words.join(" "));
    }
    let place = named
        .as_deref()
        .or(namespace)
        .map(|name| format!(" in namespace {name}"))
        .unwrap_or_default();
    if conditions.is_empty() {
        format!("all {noun}{place}")
    } else {
        format!("{noun} with {}{place}", conditions.join(", "))
    }
}

/// Names a few, and counts the others.
fn listed(mut all: Vec<String>) -> String {
    const FEW: usize = 4;
    all.dedup();
    if all.len() > FEW {
        let more = all.split_off(FEW - 1).len();
        all.push(format!("{more} more"));
    }
    all.join(" and ")
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
