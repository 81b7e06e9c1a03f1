//! Makes the objects in Kubernetes the desired ones. It sends requests only for those that have changed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use kube::api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, Error};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{NamespacedName, rfc3339};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::warn;

use super::desired::{Content, Desired, MANAGED_BY, Written};
use crate::objects::Kind;

/// How often the changes of others are found, and undone.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PARALLEL_REQUESTS: usize = 8;
const MAX_PROBLEMS: usize = 20;
const FIELD_MANAGER: &str = "landbridge";

type Key = (Written, NamespacedName);

pub(super) struct Writer {
    client: Client,
    /// The kinds that it may list and delete.
    owned: &'static [Written],
    hashes: RandomState,
    known: BTreeMap<Key, Known>,
    next_list: Instant,
    list_problem: Option<String>,
}

/// An object that exists, or may exist.
#[derive(Default)]
struct Known {
    /// Of the last request. `None` if another program may have changed the object since.
    hash: Option<u64>,
    resource_version: Option<String>,
    /// Why the last request has failed, and when it is repeated.
    failure: Option<(String, Instant)>,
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

    /// Writes the objects, and then deletes the others. Unless they are `complete`, it deletes only slices. Returns the problems.
    pub(super) async fn write(&mut self, desired: Desired, are_complete: bool) -> Vec<String> {
        if Instant::now() >= self.next_list {
            self.list_problem = self.list().await.err();
            self.next_list = Instant::now()
                + if self.list_problem.is_some() {
                    RETRY_INTERVAL
                } else {
                    LIST_INTERVAL
                };
        }
        self.known
            .retain(|key, _| key.0 != Written::ServiceExport || desired.contains_key(key));
        let stale = self.known.keys().rev().filter(|key| {
            !desired.contains_key(key) && (are_complete || key.0 == Written::EndpointSlice)
        });
        let stale: Vec<_> = stale.map(|key| (key.clone(), None)).collect();
        let all = desired
            .into_iter()
            .map(|(key, content)| (key, Some(content)))
            .chain(stale);
        let all = all.map(|(key, content)| (self.hashes.hash_one(&content), key, content));
        let due = all.filter(|(hash, key, _)| {
            self.known.get(key).is_none_or(|known| {
                known.hash != Some(*hash)
                    || known
                        .failure
                        .as_ref()
                        .is_some_and(|(_, retry)| *retry <= Instant::now())
            })
        });
        let (due, client): (Vec<_>, _) = (due.collect(), self.client.clone());
        let requests = stream::iter(due).map(|(hash, key, content)| {
            let client = client.clone();
            async move {
                (
                    hash,
                    content.is_some(),
                    request(client, &key, content).await,
                    key,
                )
            }
        });
        let mut requests = requests.buffered(PARALLEL_REQUESTS);
        while let Some((hash, is_desired, result, key)) = requests.next().await {
            let mut known = Known {
                hash: Some(hash),
                ..Known::default()
            };
            match result {
                Ok(version) => known.resource_version = version,
                Err(error) => {
                    let verb = if is_desired { "write" } else { "delete" };
                    let problem =
                        format!("cannot {verb} {:?} {}: {}", key.0, key.1, reason(&error));
                    if self
                        .known
                        .get(&key)
                        .is_none_or(|known| known.failure.is_none())
                    {
                        warn!(problem, "import problem");
                    }
                    known.failure = Some((problem, Instant::now() + RETRY_INTERVAL));
                }
            }
            if is_desired || known.failure.is_some() {
                self.known.insert(key, known);
            } else {
                self.known.remove(&key);
            }
        }
        let failures = self
            .known
            .values()
            .filter_map(|known| Some(&known.failure.as_ref()?.0));
        self.list_problem
            .iter()
            .chain(failures)
            .take(MAX_PROBLEMS)
            .cloned()
            .collect()
    }

    /// Finds the objects that others have changed or deleted, and those of an earlier publisher.
    async fn list(&mut self) -> Result<(), String> {
        let selector = ListParams::default().labels(&format!("{}={}", MANAGED_BY.0, MANAGED_BY.1));
        for &kind in self.owned {
            let listed = Api::<DynamicObject>::all_with(self.client.clone(), &kind.resource())
                .list_metadata(&selector)
                .await;
            let listed = listed
                .map_err(|error| format!("cannot list {kind:?} objects: {}", reason(&error)))?;
            let versions = listed
                .into_iter()
                .map(|object| object.metadata)
                .filter_map(|found| {
                    Some((
                        NamespacedName::new(&found.namespace?, &found.name?).ok()?,
                        found.resource_version,
                    ))
                });
            let versions: BTreeMap<_, _> = versions.collect();
            self.known.retain(|(known_kind, name), known| {
                *known_kind != kind
                    || known.failure.is_some()
                    || versions.get(name) == Some(&known.resource_version)
            });
            for name in versions.into_keys() {
                self.known.entry((kind, name)).or_default();
            }
        }
        Ok(())
    }
}

fn reason(error: &Error) -> String {
    match error {
        // With a name, it is about an object or a namespace that has just been deleted.
        Error::Api(status)
            if status.code == 404
                && status
                    .details
                    .as_ref()
                    .is_none_or(|details| details.name.is_empty()) =>
        {
            format!("{}; apply the CRDs in deploy/crds", status.message.trim())
        }
        Error::Api(status) => status.message.clone(),
        error => chain(error),
    }
}

/// Writes an object, or deletes it without `content`. Returns its resource version.
async fn request(
    client: Client,
    (kind, name): &Key,
    content: Option<Content>,
) -> Result<Option<String>, Error> {
    let resource = kind.resource();
    let (api, name) = (
        Api::<DynamicObject>::namespaced_with(client, name.namespace.as_str(), &resource),
        name.name.as_str(),
    );
    let Some(Content { mut object, status }) = content else {
        return match api.delete(name, &DeleteParams::default()).await {
            Err(Error::Api(status)) if status.code == 404 => Ok(None),
            deleted => deleted.map(|_| None),
        };
    };
    if *kind == Written::Service {
        // An apply would keep the selector and the ports of somebody who has edited it.
        let mut replacement = object.clone();
        replacement["spec"]["selector"] = Value::Null;
        match api
            .patch(name, &PatchParams::default(), &Patch::Merge(replacement))
            .await
        {
            Err(Error::Api(status)) if status.code == 404 => {}
            patched => return Ok(patched?.metadata.resource_version),
        }
    }
    let found = if *kind == Written::ServiceExport {
        api.get_opt(name).await?
    } else {
        (object["apiVersion"], object["kind"]) =
            (json!(resource.api_version), json!(resource.kind));
        object["metadata"]["name"] = json!(name);
        match api
            .patch(
                name,
                &PatchParams::apply(FIELD_MANAGER).force(),
                &Patch::Apply(object),
            )
            .await
        {
            // Its objects end with it.
            Err(Error::Api(status))
                if status.message.contains("because it is being terminated") =>
            {
                None
            }
            applied => Some(applied?),
        }
    };
    let Some(mut found) = found else {
        return Ok(None);
    };
    let status = status.map(|status| with_times(status, &found, SystemTime::now()));
    if let Some(status) = status.filter(|status| *status != found.data["status"]) {
        found = api
            .patch_status(
                name,
                &PatchParams::default(),
                &Patch::Merge(json!({"status": status})),
            )
            .await?;
    }
    Ok(found.metadata.resource_version)
}

/// Completes the conditions in a status. One that has not changed its value keeps its time.
fn with_times(mut status: Value, found: &DynamicObject, now: SystemTime) -> Value {
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        let mut known = found.data["status"]["conditions"]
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
        condition["observedGeneration"] = json!(found.metadata.generation);
    }
    status
}
