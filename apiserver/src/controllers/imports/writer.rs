//! Reconciles Kubernetes objects with their desired state. Only changed objects cause requests.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use kube::api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, Error};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{NamespacedName, rfc3339};
use landbridge_objects::Kind;
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::warn;

use super::desired::{Content, Desired, MANAGED_BY, Written};

/// How often the managed Kubernetes objects are listed, to undo changes that other clients have
/// made.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PARALLEL_REQUESTS: usize = 8;
const MAX_PROBLEMS: usize = 20;
const FIELD_MANAGER: &str = "landbridge";

type Key = (Written, NamespacedName);

pub(super) struct Writer {
    client: Client,
    /// The kinds of Kubernetes objects that the import controller may list and delete.
    owned: &'static [Written],
    hashes: RandomState,
    known: BTreeMap<Key, KnownObject>,
    next_list: Instant,
    list_problem: Option<String>,
}

/// What the writer remembers about a Kubernetes object that exists or may exist.
#[derive(Default)]
struct KnownObject {
    /// Hash of the content that was last sent. `None` if another client may have changed the object.
    hash: Option<u64>,
    resource_version: Option<String>,
    failure: Option<Failure>,
}

/// Why the last request for an object failed, and when to retry it.
struct Failure {
    problem: String,
    retry_at: Instant,
}

/// A write or deletion of a Kubernetes object that has to be sent now.
struct PendingRequest {
    key: Key,
    /// The content to write, or `None` to delete the object.
    content: Option<Content>,
    hash: u64,
}

/// The outcome of writing or deleting a Kubernetes object.
struct CompletedRequest {
    key: Key,
    hash: u64,
    is_deletion: bool,
    /// The object's new resource version if it exists, or the error from the Kubernetes API.
    result: Result<Option<String>, Error>,
}

impl Written {
    fn resource(self) -> ApiResource {
        match self {
            Self::Service => Kind::Service.resource(),
            Self::EndpointSlice => Kind::EndpointSlice.resource(),
            Self::ServiceExport => Kind::ServiceExport.resource(),
            Self::ServiceImport => ApiResource {
                kind: "ServiceImport".to_owned(),
                plural: "serviceimports".to_owned(),
                ..Kind::ServiceExport.resource()
            },
        }
    }
}

impl Writer {
    pub(super) fn new(client: Client, has_imports: bool) -> Self {
        let owned: &[_] = if has_imports {
            &[
                Written::Service,
                Written::EndpointSlice,
                Written::ServiceImport,
            ]
        } else {
            &[Written::EndpointSlice]
        };
        Self {
            client,
            owned,
            hashes: RandomState::new(),
            known: BTreeMap::new(),
            next_list: Instant::now(),
            list_problem: None,
        }
    }

    /// Writes the desired objects to Kubernetes, deletes stale objects, and returns the current
    /// failures.
    ///
    /// `are_complete` tells whether the exports of all peers are known. Until then, an import may
    /// only seem stale, so only endpoint slices are deleted.
    pub(super) async fn write(&mut self, desired: Desired, are_complete: bool) -> Vec<String> {
        // List the objects periodically, to notice changes by other clients.
        if Instant::now() >= self.next_list {
            self.list_problem = self.list().await.err();
            let delay = if self.list_problem.is_some() {
                RETRY_INTERVAL
            } else {
                LIST_INTERVAL
            };
            self.next_list = Instant::now() + delay;
        }

        // Stop tracking `ServiceExport` objects that are no longer in the desired state. Users own
        // these objects, so they must not be deleted as stale.
        self.known
            .retain(|key, _| key.0 != Written::ServiceExport || desired.contains_key(key));
        let due_requests = self.due_requests(desired, are_complete);

        let client = self.client.clone();
        let requests = stream::iter(due_requests).map(|PendingRequest { key, content, hash }| {
            let client = client.clone();
            async move {
                let is_deletion = content.is_none();
                let result = request(client, &key, content).await;
                CompletedRequest {
                    key,
                    hash,
                    is_deletion,
                    result,
                }
            }
        });
        let mut requests = requests.buffered(PARALLEL_REQUESTS);
        while let Some(completed_request) = requests.next().await {
            self.record_outcome(completed_request);
        }

        let failures = self
            .known
            .values()
            .filter_map(|known| Some(&known.failure.as_ref()?.problem));
        self.list_problem
            .iter()
            .chain(failures)
            .take(MAX_PROBLEMS)
            .cloned()
            .collect()
    }

    /// Remembers what was sent for an object, and schedules a retry if the request failed. Only the
    /// first of several consecutive failures is logged.
    fn record_outcome(&mut self, completed_request: CompletedRequest) {
        let CompletedRequest {
            key,
            hash,
            is_deletion,
            result,
        } = completed_request;
        if is_deletion && result.is_ok() {
            self.known.remove(&key);
            return;
        }

        let mut object = KnownObject {
            hash: Some(hash),
            ..KnownObject::default()
        };
        match result {
            Ok(version) => object.resource_version = version,
            Err(error) => {
                let (kind, name) = &key;
                let verb = if is_deletion { "delete" } else { "write" };
                let problem = format!("cannot {verb} {kind:?} {name}: {}", reason(&error));
                let old_object = self.known.get(&key);
                if old_object.is_none_or(|old_object| old_object.failure.is_none()) {
                    warn!(problem, "import problem");
                }
                object.failure = Some(Failure {
                    problem,
                    retry_at: Instant::now() + RETRY_INTERVAL,
                });
            }
        }
        self.known.insert(key, object);
    }

    /// Returns the Kubernetes API requests for objects that have changed or need a retry. Writes
    /// come first, in dependency order, followed by deletions in the opposite order.
    fn due_requests(&self, desired: Desired, are_complete: bool) -> Vec<PendingRequest> {
        let stale_keys = self.known.keys().rev().filter(|key| {
            !desired.contains_key(key) && (are_complete || key.0 == Written::EndpointSlice)
        });
        let deletions: Vec<_> = stale_keys.map(|key| (key.clone(), None)).collect();
        let writes = desired
            .into_iter()
            .map(|(key, content)| (key, Some(content)));

        let mut requests = Vec::new();
        for (key, content) in writes.chain(deletions) {
            let hash = self.hashes.hash_one(&content);
            let is_due = self.known.get(&key).is_none_or(|known| {
                known.hash != Some(hash)
                    || known
                        .failure
                        .as_ref()
                        .is_some_and(|failure| failure.retry_at <= Instant::now())
            });
            if is_due {
                requests.push(PendingRequest { key, content, hash });
            }
        }
        requests
    }

    /// Lists the Kubernetes objects that Landbridge manages, to find those that other clients have
    /// changed or deleted, or that a previous apiserver leader has created.
    async fn list(&mut self) -> Result<(), String> {
        let selector = ListParams::default().labels(&format!("{}={}", MANAGED_BY.0, MANAGED_BY.1));
        for &kind in self.owned {
            let listed = Api::<DynamicObject>::all_with(self.client.clone(), &kind.resource())
                .list_metadata(&selector)
                .await;
            let listed = listed
                .map_err(|error| format!("cannot list {kind:?} objects: {}", reason(&error)))?;
            let versions =
                listed
                    .into_iter()
                    .map(|object| object.metadata)
                    .filter_map(|metadata| {
                        Some((
                            NamespacedName::new(&metadata.namespace?, &metadata.name?).ok()?,
                            metadata.resource_version,
                        ))
                    });
            let versions: BTreeMap<_, _> = versions.collect();

            // An unexpected resource version means that another client has changed the object, so
            // drop it from the cache to have it written again. Objects whose last write failed stay
            // cached, to preserve their retry time.
            self.known.retain(|(known_kind, name), known| {
                *known_kind != kind
                    || known.failure.is_some()
                    || versions.get(name) == Some(&known.resource_version)
            });

            // Track every managed object found in Kubernetes, so that leftovers that are not in the
            // desired state get deleted.
            for name in versions.into_keys() {
                self.known.entry((kind, name)).or_default();
            }
        }
        Ok(())
    }
}

fn reason(error: &Error) -> String {
    match error {
        // A 404 error that names no object means that the CRD is missing, so suggest installing it.
        // Other 404 errors refer to an object or namespace that has just been deleted.
        Error::Api(status)
            if status.code == 404
                && status
                    .details
                    .as_ref()
                    .is_none_or(|details| details.name.is_empty()) =>
        {
            format!(
                "{}; apply the CRDs in the folder shared-crds of the Helm chart",
                status.message.trim()
            )
        }
        Error::Api(status) => status.message.clone(),
        error => chain(error),
    }
}

/// Writes a Kubernetes object and then its status, or deletes the object if `content` is `None`.
/// Returns the new resource version, or `None` if the object does not exist.
async fn request(
    client: Client,
    (kind, name): &Key,
    content: Option<Content>,
) -> Result<Option<String>, Error> {
    let resource = kind.resource();
    let api = Api::<DynamicObject>::namespaced_with(client, name.namespace.as_str(), &resource);
    let name = name.name.as_str();

    let Some(Content { object, status }) = content else {
        return match api.delete(name, &DeleteParams::default()).await {
            Err(Error::Api(status)) if status.code == 404 => Ok(None),
            deleted => deleted.map(|_| None),
        };
    };

    if *kind == Written::Service {
        // Use a merge patch: server-side apply would keep a selector or ports that a user has added.
        let mut replacement = object.clone();
        replacement["spec"]["selector"] = Value::Null;
        match api
            .patch(name, &PatchParams::default(), &Patch::Merge(replacement))
            .await
        {
            // The Service does not exist yet, so it is created below.
            Err(Error::Api(status)) if status.code == 404 => {}
            patched => return Ok(patched?.metadata.resource_version),
        }
    }

    // A `ServiceExport` belongs to its user, so only its status is written.
    let live_object = if *kind == Written::ServiceExport {
        api.get_opt(name).await?
    } else {
        apply_object(&api, &resource, name, object).await?
    };
    let Some(mut live_object) = live_object else {
        return Ok(None);
    };

    let status = status.map(|status| with_times(status, &live_object, SystemTime::now()));
    if let Some(status) = status.filter(|status| *status != live_object.data["status"]) {
        live_object = api
            .patch_status(
                name,
                &PatchParams::default(),
                &Patch::Merge(json!({"status": status})),
            )
            .await?;
    }
    Ok(live_object.metadata.resource_version)
}

/// Creates or updates an object with server-side apply. Returns `None` if the namespace is
/// terminating, which is not an error because its objects are about to be deleted anyway.
async fn apply_object(
    api: &Api<DynamicObject>,
    resource: &ApiResource,
    name: &str,
    mut object: Value,
) -> Result<Option<DynamicObject>, Error> {
    object["apiVersion"] = json!(resource.api_version);
    object["kind"] = json!(resource.kind);
    object["metadata"]["name"] = json!(name);

    let params = PatchParams::apply(FIELD_MANAGER).force();
    match api.patch(name, &params, &Patch::Apply(object)).await {
        Err(Error::Api(status)) if status.message.contains("because it is being terminated") => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Adds the transition time and observed generation to each condition. A condition whose status is
/// unchanged keeps its transition time.
fn with_times(mut status: Value, live_object: &DynamicObject, now: SystemTime) -> Value {
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        let mut known = live_object.data["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        let known = known.find(|known| {
            known["type"] == condition["type"] && known["status"] == condition["status"]
        });
        condition["lastTransitionTime"] = known.map_or_else(
            || json!(rfc3339(now)),
            |known| known["lastTransitionTime"].clone(),
        );
        condition["observedGeneration"] = json!(live_object.metadata.generation);
    }
    status
}
