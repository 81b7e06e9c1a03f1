//! Generates the CRDs of Cilium's kinds in `deploy/crds` from the types that parse them.

use std::{env, fs};

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::Rule;
use crate::model::Kind;
use crate::model::cidr_group::CidrGroupSpec;

fn schema<T: JsonSchema>() -> Value {
    let generator = SchemaSettings::openapi3()
        .with(|settings| settings.inline_subschemas = true)
        .into_generator();
    lenient(generator.into_root_schema_for::<T>().as_value())
}

/// Reduces a schema to field names and types. Kubernetes must not prune unknown fields, because a
/// policy that lost its HTTP rules would allow more traffic.
fn lenient(schema: &Value) -> Value {
    let kept = match (schema["type"].as_str(), schema["properties"].as_object()) {
        (_, Some(fields)) => {
            let fields: serde_json::Map<_, _> = fields
                .iter()
                .map(|(name, field)| (name.clone(), lenient(field)))
                .collect();
            json!({"type": "object", "properties": fields})
        }
        (Some("array"), _) => return json!({"type": "array", "items": lenient(&schema["items"])}),
        (Some("object"), _) => {
            return json!({"type": "object", "additionalProperties": lenient(&schema["additionalProperties"])});
        }
        (Some(plain), _) => return json!({"type": plain}),
        (None, _) => return json!({"x-kubernetes-int-or-string": true}),
    };
    json!({"type": kept["type"], "properties": kept["properties"], "x-kubernetes-preserve-unknown-fields": true})
}

#[test]
fn the_generated_documents_of_crds_are_current() {
    let policy =
        json!({"spec": schema::<Rule>(), "specs": {"type": "array", "items": schema::<Rule>()}});
    for (kind, short, fields) in [
        (Kind::CiliumNetworkPolicy, "cnp", &policy),
        (Kind::CiliumClusterwideNetworkPolicy, "ccnp", &policy),
        (
            Kind::CiliumCidrGroup,
            "ccg",
            &json!({"spec": schema::<CidrGroupSpec>()}),
        ),
    ] {
        let plural = kind.resource().plural;
        let root = json!({"type": "object", "properties": fields, "x-kubernetes-preserve-unknown-fields": true});
        let version = |name, is_stored| json!({"name": name, "served": true, "storage": is_stored, "schema": {"openAPIV3Schema": root}});
        let earlier = (kind == Kind::CiliumCidrGroup).then(|| version("v2alpha1", false));
        let mut versions: Vec<_> = [version("v2", true)].into_iter().chain(earlier).collect();
        if kind == Kind::CiliumNetworkPolicy {
            versions[0]["subresources"] = json!({"status": {}});
        }
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.cilium.io"), "labels": {"app.kubernetes.io/part-of": "landbridge"}},
            "spec": {
                "group": "cilium.io",
                "scope": if kind.is_namespaced() { "Namespaced" } else { "Cluster" },
                "names": {"kind": kind.name(), "plural": plural, "singular": kind.name().to_lowercase(), "shortNames": [short]},
                "versions": versions,
            },
        });
        let path = format!(
            "{}/../../deploy/crds/cilium.io_{plural}.yaml",
            env!("CARGO_MANIFEST_DIR")
        );
        let text = serde_saphyr::to_string(&crd).unwrap();
        if env::var_os("LANDBRIDGE_WRITE_DOCS").is_some() {
            fs::write(&path, &text).unwrap();
        }
        assert!(
            fs::read_to_string(&path).unwrap() == text,
            "{path} is out of date: run this test with LANDBRIDGE_WRITE_DOCS=1"
        );
    }
}
