//! Provides the CRDs for the Cilium resource kinds that Landbridge reads. A cluster may have
//! Cilium's own CRDs installed instead.

use serde_json::Value;

/// Landbridge's versions of the CRDs, as YAML. They contain the fields that Landbridge supports.
pub const POLICY_CRDS: [&str; 3] = [
    include_str!("../../deploy/crds/cilium.io_ciliumnetworkpolicies.yaml"),
    include_str!("../../deploy/crds/cilium.io_ciliumclusterwidenetworkpolicies.yaml"),
    include_str!("../../deploy/crds/cilium.io_ciliumcidrgroups.yaml"),
];

/// Compares an installed CRD with Landbridge's version, and returns a warning that lists the
/// supported fields that the installed CRD lacks. Unless a client asks for strict validation,
/// Kubernetes silently removes such fields, which can make a policy allow more traffic.
///
/// Both arguments are complete CRD objects. Returns `None` if no field is missing.
pub fn lacking_fields(our_crd: &Value, installed_crd: &Value) -> Option<String> {
    const MAX_NAMES: usize = 5;

    let version = our_crd["spec"]["versions"][0]["name"].as_str()?;
    let name = our_crd["metadata"]["name"].as_str().unwrap_or_default();
    let Some(installed_schema) = served_schema(installed_crd, version) else {
        return Some(format!(
            "CRD {name} does not serve version {version}, so its objects are not read"
        ));
    };
    let our_schema = served_schema(our_crd, version)?;

    let mut missing_fields = Vec::new();
    compare(our_schema, installed_schema, "", &mut missing_fields);
    // Do not warn about missing fields under `specs`, which repeat those under `spec`, or in deny
    // rules, where Cilium's CRDs omit the fields that do not apply.
    missing_fields.retain(|path| !path.starts_with("specs[") && !path.contains("Deny["));
    if missing_fields.is_empty() {
        return None;
    }

    let omitted_count = missing_fields.len().saturating_sub(MAX_NAMES);
    if omitted_count > 0 {
        missing_fields.truncate(MAX_NAMES);
        missing_fields.push(format!("{omitted_count} more fields"));
    }
    Some(format!(
        "CRD {name} lacks {}, which Kubernetes refuses or removes",
        missing_fields.join(", ")
    ))
}

/// Returns the schema of one version of a CRD, or `None` if the CRD does not serve that version.
fn served_schema<'a>(crd: &'a Value, version_name: &str) -> Option<&'a Value> {
    let versions = crd["spec"]["versions"].as_array()?;
    let version = versions
        .iter()
        .find(|version| version["name"] == version_name && version["served"] == true)?;
    Some(&version["schema"]["openAPIV3Schema"])
}

/// Recursively collects the paths of the fields that Landbridge's CRD schema defines and the
/// installed schema, `other`, lacks.
fn compare(ours: &Value, other: &Value, path: &str, missing: &mut Vec<String>) {
    if ours["items"].is_object() && other["items"].is_object() {
        compare(
            &ours["items"],
            &other["items"],
            &format!("{path}[]"),
            missing,
        );
    }
    for (name, field) in ours["properties"].as_object().into_iter().flatten() {
        let path = if path.is_empty() {
            name.clone()
        } else {
            format!("{path}.{name}")
        };
        match &other["properties"][name] {
            Value::Null if other["x-kubernetes-preserve-unknown-fields"] == true => {}
            Value::Null if refuses_other_protocols(other, &path) => {}
            Value::Null => missing.push(path),
            other => compare(field, other, &path, missing),
        }
    }
}

/// Whether `path` is an L7 protocol, and the installed schema of its `rules` requires one of the
/// protocols that it knows. Kubernetes then refuses a policy with that protocol, so the author
/// notices, and a cluster that does not use the protocol has no problem.
///
/// This is the case for Kafka with the CRDs of Cilium 1.20, which has removed Kafka rules.
fn refuses_other_protocols(installed_rules: &Value, path: &str) -> bool {
    let is_protocol = path
        .rsplit_once('.')
        .is_some_and(|(parent, _)| parent.ends_with(".toPorts[].rules"));
    let requires_a_protocol = installed_rules["oneOf"].as_array().is_some_and(|choices| {
        choices
            .iter()
            .all(|choice| choice["required"][0].is_string())
    });

    is_protocol && requires_a_protocol
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_kubernetes_would_remove_are_named() {
        let crd = |version, rule: Value| {
            let schema = json!({"openAPIV3Schema": {"properties": {"spec": {"properties": {"egress": {"items": rule}}}}}});
            json!({"metadata": {"name": "x"}, "spec": {"versions": [{"name": version, "served": true, "schema": schema}]}})
        };
        let ours = crd("v2", json!({"properties": {"toCIDR": {}, "toNodes": {}}}));
        let lacking =
            |version, rule| lacking_fields(&ours, &crd(version, rule)).unwrap_or_default();
        assert!(
            lacking("v2", json!({"properties": {"toCIDR": {}}}))
                .contains("lacks spec.egress[].toNodes, which")
        );
        assert_eq!(
            lacking("v2", json!({"x-kubernetes-preserve-unknown-fields": true})),
            ""
        );
        assert!(lacking("v2alpha1", json!({})).contains("does not serve"));
    }

    #[test]
    fn a_missing_protocol_is_named_only_if_kubernetes_would_accept_the_policy() {
        let crd = |direction: &str, rules: Value| {
            let port = json!({"items": {"properties": {"rules": rules}}});
            let rule = json!({"items": {"properties": {"toPorts": port}}});
            let schema = json!({"properties": {"spec": {"properties": {direction: rule}}}});
            let version =
                json!({"name": "v2", "served": true, "schema": {"openAPIV3Schema": schema}});
            json!({"metadata": {"name": "x"}, "spec": {"versions": [version]}})
        };

        for direction in ["ingress", "egress"] {
            let ours = crd(direction, json!({"properties": {"http": {}, "kafka": {}}}));
            let lacking = |rules| lacking_fields(&ours, &crd(direction, rules));

            let refusing = json!({"properties": {"http": {}}, "oneOf": [{"required": ["http"]}]});
            assert_eq!(lacking(refusing), None, "{direction}");

            let accepting = json!({"properties": {"http": {}}});
            let warning = lacking(accepting).unwrap_or_default();
            let field = format!("spec.{direction}[].toPorts[].rules.kafka");
            assert!(warning.contains(&field), "{direction}: {warning}");
        }
    }
}
