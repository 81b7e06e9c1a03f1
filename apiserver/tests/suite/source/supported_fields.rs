//! Compares `docs/supported-fields.md` with the fields that the code reads, and with those of the Kubernetes API.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::{
    core::v1 as core, discovery::v1 as discovery, networking::v1 as networking,
};
use landbridge_objects::{FieldError, NamedPolicy, Warnings, endpoint_slice, service};
use serde::de::{
    DeserializeOwned, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor, value,
};
use serde::forward_to_deserialize_any;
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../../../docs/supported-fields.md");

/// The rows of a table: each field, and whether it has an effect.
fn documented(kind: &str) -> BTreeMap<String, bool> {
    let section = PAGE
        .split("\n## ")
        .find_map(|section| section.strip_prefix(&format!("{kind}\n")))
        .unwrap();
    let rows = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    rows.map(|(field, support)| (field.to_owned(), !support.starts_with("no")))
        .collect()
}

/// Whether the entry stands for the field.
fn covers(entry: &str, field: &str) -> bool {
    field
        .strip_prefix(entry)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

fn compare<Read: DeserializeOwned, Api: DeserializeOwned>(kind: &str) {
    let documented = documented(kind);
    let (read, api) = (fields_of::<Read>(), fields_of::<Api>());
    for field in &api {
        assert!(
            documented.keys().any(|entry| covers(entry, field)),
            "{kind}: {field} is not documented"
        );
    }
    for (entry, is_supported) in &documented {
        assert!(
            api.iter().any(|field| covers(entry, field)),
            "{kind}: the API has no {entry}"
        );
        let is_read = read.iter().any(|field| covers(entry, field));
        assert_eq!(
            *is_supported, is_read,
            "{kind}: the documentation of {entry} is wrong"
        );
    }
}

#[test]
fn the_documentation_has_all_fields_of_services_and_endpoint_slices() {
    compare::<service::types::Service, core::Service>("Service");
    compare::<endpoint_slice::types::EndpointSlice, discovery::EndpointSlice>("EndpointSlice");
}

#[test]
fn the_documentation_has_all_fields_of_policies() {
    let network_policy = documented("NetworkPolicy");
    for field in fields_of::<networking::NetworkPolicy>() {
        assert!(
            network_policy.keys().any(|entry| covers(entry, &field)),
            "{field} is not documented"
        );
    }
    compare_policy(
        &network_policy,
        "podSelector",
        NamedPolicy::from_network_policy,
    );
    let cilium = documented("CiliumNetworkPolicy");
    compare_policy(&cilium, "endpointSelector", |policy, warnings| {
        NamedPolicy::from_cilium(policy, false, warnings)
    });
}

/// Compares the documented fields of each object in a policy with those that the parser names in an error.
fn compare_policy(
    documented: &BTreeMap<String, bool>,
    selector: &str,
    parse: impl Fn(&Value, &mut Warnings) -> Result<NamedPolicy, FieldError>,
) {
    let mut children: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (entry, is_supported) in documented {
        let mut entry = entry.as_str();
        while let Some((parent, field)) = entry.rsplit_once('.') {
            // Fields without an effect may be ignored or refused.
            let field = field.trim_end_matches("[]");
            children
                .entry(parent)
                .or_default()
                .extend(is_supported.then_some(field));
            entry = parent;
        }
    }
    for (parent, documented_here) in children {
        let mut object = json!({"unknown": 0});
        for segment in parent.rsplit('.') {
            let name = segment.trim_end_matches("[]");
            object = if name == segment {
                json!({ name: object })
            } else {
                json!({ name: [object] })
            };
        }
        object["metadata"] = json!({"name": "x", "namespace": "shop"});
        object["spec"][selector] = json!({});
        let messages = messages(&parse, &object);
        let (_, expected) = messages
            .split_once("unknown field `unknown`, expected ")
            .unwrap_or_else(|| panic!("{parent}: {messages}"));
        let expected: BTreeSet<&str> = expected
            .lines()
            .next()
            .unwrap()
            .split('`')
            .skip(1)
            .step_by(2)
            .collect();
        let without_effect = ["labels", "description", "log"];
        let expected: BTreeSet<&str> = expected
            .into_iter()
            .filter(|field| !without_effect.contains(field))
            .collect();
        assert_eq!(documented_here, expected, "fields in {parent}");
    }
}

/// Returns the error and the warnings about a policy, one in each line.
fn messages(
    parse: &impl Fn(&Value, &mut Warnings) -> Result<NamedPolicy, FieldError>,
    policy: &Value,
) -> String {
    let mut warnings = Warnings::new();
    let error = parse(policy, &mut warnings).err();
    warnings
        .iter()
        .chain(&error)
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns the paths of all fields that a type reads, without those of the metadata.
fn fields_of<T: DeserializeOwned>() -> BTreeSet<String> {
    let found = RefCell::default();
    T::deserialize(Probe {
        path: String::new(),
        found: &found,
    })
    .unwrap();
    found.into_inner()
}

/// Supplies a value for everything that a type asks for, and notes the paths.
#[derive(Clone)]
struct Probe<'a> {
    path: String,
    found: &'a RefCell<BTreeSet<String>>,
}

impl Probe<'_> {
    fn at(&self, path: String) -> Self {
        Self {
            path,
            found: self.found,
        }
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.found.borrow_mut().insert(self.path);
        visitor.visit_i64(1)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.found.borrow_mut().insert(self.path);
        visitor.visit_bool(true)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.found.borrow_mut().insert(self.path);
        visitor.visit_str("2026-01-01T00:00:00Z")
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.path == "metadata" {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_seq(OneElement(Some(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.found.borrow_mut().insert(self.path);
        visitor.visit_map(value::MapDeserializer::new(
            std::iter::empty::<(&str, &str)>(),
        ))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        // The type of an object is no field of it.
        let is_type = |field: &str| self.path.is_empty() && ["apiVersion", "kind"].contains(&field);
        let is_left_out = |field: &&str| is_type(field) || self.path == "metadata";
        let fields: Vec<_> = fields
            .iter()
            .copied()
            .filter(|field| !is_left_out(field))
            .collect();
        visitor.visit_map(Fields {
            probe: self,
            names: fields,
            next: 0,
        })
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct
        tuple tuple_struct enum identifier ignored_any
    }
}

struct OneElement<T>(Option<T>);

impl<'de> SeqAccess<'de> for OneElement<Probe<'_>> {
    type Error = value::Error;

    fn next_element_seed<T: serde::de::DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Self::Error> {
        // A list of texts or numbers is one field.
        self.0
            .take()
            .map(|probe| seed.deserialize(probe.at(format!("{}[]", probe.path))))
            .transpose()
    }
}

struct Fields<'a> {
    probe: Probe<'a>,
    names: Vec<&'static str>,
    next: usize,
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = value::Error;

    fn next_key_seed<K: serde::de::DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Self::Error> {
        let field = self.names.get(self.next).copied();
        field
            .map(|field| seed.deserialize(field.into_deserializer()))
            .transpose()
    }

    fn next_value_seed<V: serde::de::DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, Self::Error> {
        let (parent, field) = (&self.probe.path, self.names[self.next]);
        self.next += 1;
        let path = if parent.is_empty() {
            field.to_owned()
        } else {
            format!("{parent}.{field}")
        };
        seed.deserialize(self.probe.at(path))
    }
}
