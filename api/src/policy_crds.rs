//! Provides the CRDs for the Cilium resource kinds that Landbridge reads. A cluster may have
//! Cilium's own CRDs installed instead.

use serde_json::Value;

/// Landbridge's versions of the CRDs, as YAML. They contain the fields that Landbridge supports.
pub const POLICY_CRDS: [&str; 3] = [
    include_str!("../../deploy/crds/cilium.io_ciliumnetworkpolicies.yaml"),
    include_str!("../../deploy/crds/cilium.io_ciliumclusterwidenetworkpolicies.yaml"),
    include_str!("../../deploy/crds/cilium.io_ciliumcidrgroups.yaml"),
];

/// Describes the supported fields that Kubernetes removes from objects because the CRD `other`
/// lacks them. `ours` and `other` are both complete CRD objects.
pub fn lacking_fields(ours: &Value, other: &Value) -> Option<String> {
    const MAX_NAMES: usize = 5;
    let used = ours["spec"]["versions"][0]["name"].as_str()?;
    let schema = |crd: &Value| {
        let versions = crd["spec"]["versions"].as_array()?;
        let version = versions
            .iter()
            .find(|version| version["name"] == used && version["served"] == true)?;
        Some(version["schema"]["openAPIV3Schema"].clone())
    };
    let name = ours["metadata"]["name"].as_str().unwrap_or_default();
    let Some(other) = schema(other) else {
        return Some(format!(
            "CRD {name} does not serve version {used}, so its objects are not read"
        ));
    };
    let mut missing = Vec::new();
    compare(&schema(ours)?, &other, "", &mut missing);
    // Do not report the fields under `specs`, which repeat the fields under `spec`. Cilium's CRDs
    // also omit the fields that a deny rule cannot use.
    missing.retain(|path| {
        !path.starts_with("specs[")
            && !path.contains("Deny[")
            && !path.starts_with("spec.ingress[].toPorts[].rules")
    });
    let more = missing.len().saturating_sub(MAX_NAMES);
    missing.truncate(MAX_NAMES);
    missing.extend((more > 0).then(|| format!("{more} more fields")));
    (!missing.is_empty()).then(|| {
        format!(
            "CRD {name} lacks {}, which Kubernetes refuses or removes",
            missing.join(", ")
        )
    })
}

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
            Value::Null => missing.push(path),
            other => compare(field, other, &path, missing),
        }
    }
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
}
