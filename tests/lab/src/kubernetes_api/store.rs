//! Objects of the simulated API, with their history. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};

use super::{ApiFault, ApiRequest, EncodedObject};

/// Number of changes that a resource remembers for watches.
const HISTORY_LEN: usize = 10_000;

const BUILT_IN: [(&str, &str, &str); 13] = [
    ("configmaps", "v1", "ConfigMap"),
    (
        "customresourcedefinitions.apiextensions.k8s.io",
        "apiextensions.k8s.io/v1",
        CRD,
    ),
    ("endpoints", "v1", "Endpoints"),
    (
        "endpointslices.discovery.k8s.io",
        "discovery.k8s.io/v1",
        "EndpointSlice",
    ),
    ("events", "v1", "Event"),
    ("events.events.k8s.io", "events.k8s.io/v1", "Event"),
    ("namespaces", "v1", "Namespace"),
    (
        "networkpolicies.networking.k8s.io",
        "networking.k8s.io/v1",
        "NetworkPolicy",
    ),
    ("nodes", "v1", "Node"),
    ("pods", "v1", "Pod"),
    ("secrets", "v1", "Secret"),
    (
        "servicecidrs.networking.k8s.io",
        "networking.k8s.io/v1",
        "ServiceCIDR",
    ),
    ("services", "v1", "Service"),
];
const CRD: &str = "CustomResourceDefinition";

#[derive(Debug)]
pub(super) struct Store {
    /// Version of the last change, the same for all resources.
    pub(super) version: u64,
    /// By name, such as `networkpolicies.networking.k8s.io`.
    resources: BTreeMap<String, Resource>,
    pub(super) requests: Vec<ApiRequest>,
}

#[derive(Debug)]
pub(super) struct Resource {
    pub(super) api_version: String,
    pub(super) kind: String,
    /// By name, such as `shop/web-1`.
    pub(super) objects: BTreeMap<String, Bytes>,
    history: VecDeque<Change>,
    /// A watch can start at this version or a later one.
    oldest_version: u64,
    /// Its clones are held by running watches, which end when it is replaced.
    pub(super) epoch: Arc<()>,
    pub(super) faults: VecDeque<ApiFault>,
}

#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) version: u64,
    /// `ADDED`, `MODIFIED` or `DELETED`.
    pub(super) event: &'static str,
    pub(super) name: String,
    pub(super) object: Bytes,
}

impl Resource {
    fn new(api_version: &str, kind: &str, version: u64) -> Self {
        Self {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            objects: BTreeMap::new(),
            history: VecDeque::new(),
            oldest_version: version,
            epoch: Arc::default(),
            faults: VecDeque::new(),
        }
    }

    pub(super) fn end_watches(&mut self) {
        self.epoch = Arc::default();
    }

    /// Returns the changes after `version`, or `None` if some of them are forgotten.
    pub(super) fn changes_since(&self, version: u64) -> Option<impl Iterator<Item = &Change>> {
        let first = self
            .history
            .partition_point(|change| change.version <= version);
        (version >= self.oldest_version).then(|| self.history.range(first..))
    }

    fn remember(&mut self, change: Change) {
        self.history.push_back(change);
        if self.history.len() > HISTORY_LEN {
            self.oldest_version = self
                .history
                .pop_front()
                .map_or(0, |forgotten| forgotten.version);
        }
    }
}

impl Store {
    pub(super) fn new() -> Self {
        let resource = |(name, api_version, kind): (&str, &str, &str)| {
            (name.to_owned(), Resource::new(api_version, kind, 1))
        };
        // Clients take version 0 for "any version".
        Self {
            version: 1,
            resources: BUILT_IN.into_iter().map(resource).collect(),
            requests: Vec::new(),
        }
    }

    pub(super) fn resource(&self, name: &str) -> Option<&Resource> {
        self.resources.get(name)
    }

    pub(super) fn resource_mut(&mut self, name: &str) -> Option<&mut Resource> {
        self.resources.get_mut(name)
    }

    pub(super) fn object(&self, resource: &str, name: &str) -> Option<Bytes> {
        self.resource(resource)?.objects.get(name).cloned()
    }

    pub(super) fn objects(&self, resource: &str) -> Vec<Bytes> {
        self.resource(resource)
            .map_or_default(|found| found.objects.values().cloned().collect())
    }

    pub(super) fn watches(&self, resource: &str) -> usize {
        self.resource(resource)
            .map_or(0, |found| Arc::strong_count(&found.epoch) - 1)
    }

    pub(super) fn forget_history(&mut self) {
        for resource in self.resources.values_mut() {
            resource.history.clear();
            resource.oldest_version = self.version;
        }
    }

    /// Creates or replaces an object, and returns it as it is stored.
    ///
    /// # Errors
    /// The reason why the object cannot be stored.
    pub(super) fn apply(&mut self, mut object: Value) -> Result<Bytes, String> {
        let (api_version, kind) = (object["apiVersion"].as_str(), object["kind"].as_str());
        let resource = self.resources.iter_mut().find(|(_, resource)| {
            Some(resource.api_version.as_str()) == api_version
                && Some(resource.kind.as_str()) == kind
        });
        let Some((_, resource)) = resource else {
            return Err(format!("the API has no kind of {object}"));
        };
        let name =
            name_of(&object).ok_or_else(|| format!("metadata.name is missing in {object}"))?;
        self.version += 1;
        let version = self.version;
        let metadata = &mut object["metadata"];
        metadata["resourceVersion"] = json!(version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("00000000-0000-4000-8000-{version:012x}"));
        }
        if metadata["creationTimestamp"].is_null() {
            metadata["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        let stored = Bytes::from(object.to_string());
        let known = resource.objects.insert(name.clone(), stored.clone());
        let event = if known.is_some() { "MODIFIED" } else { "ADDED" };
        resource.remember(Change {
            version,
            event,
            name,
            object: stored.clone(),
        });
        if object["kind"] == CRD {
            self.define(&object["spec"]);
        }
        Ok(stored)
    }

    /// Replaces an object. `None` if it does not exist.
    pub(super) fn replace(&mut self, resource: &str, object: &EncodedObject) -> Option<()> {
        let found = self.resources.get_mut(resource)?;
        let stored = found.objects.get_mut(&object.name)?;
        self.version += 1;
        *stored = object.with_version(self.version);
        let (name, object) = (object.name.clone(), stored.clone());
        found.remember(Change {
            version: self.version,
            event: "MODIFIED",
            name,
            object,
        });
        Some(())
    }

    /// Creates the resource of a `CustomResourceDefinition`.
    fn define(&mut self, spec: &Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let name = format!(
            "{}.{}",
            text(&spec["names"]["plural"]),
            text(&spec["group"])
        );
        let api_version = format!(
            "{}/{}",
            text(&spec["group"]),
            text(&spec["versions"][0]["name"])
        );
        let resource = Resource::new(&api_version, &text(&spec["names"]["kind"]), self.version);
        self.resources.entry(name).or_insert(resource);
    }

    /// Deletes an object, and returns its last state. The resource of a definition disappears with it.
    pub(super) fn delete(&mut self, resource: &str, name: &str) -> Option<Bytes> {
        let found = self.resources.get_mut(resource)?;
        let object = found.objects.remove(name)?;
        self.version += 1;
        let version = self.version;
        let mut last: Value = serde_json::from_slice(&object).expect("the store has valid JSON");
        last["metadata"]["resourceVersion"] = json!(version.to_string());
        let object = Bytes::from(last.to_string());
        found.remember(Change {
            version,
            event: "DELETED",
            name: name.to_owned(),
            object: object.clone(),
        });
        if found.kind == CRD {
            self.resources.remove(name);
        }
        Some(object)
    }
}

/// Returns `<namespace>/<name>`, or the name alone for an object without a namespace.
pub(super) fn name_of(object: &Value) -> Option<String> {
    let metadata = &object["metadata"];
    let name = metadata["name"].as_str()?;
    let namespace = metadata["namespace"].as_str();
    Some(namespace.map_or_else(
        || name.to_owned(),
        |namespace| format!("{namespace}/{name}"),
    ))
}
