//! Writes what the publisher has planned for the Gateway API: the default class, the Services of Gateways, and each status.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{NamespacedName, ObjectName, rfc3339};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::objects::gateway::{CONTROLLER, DEFAULT_CLASS, Status};
use crate::objects::{Kind, ObjectId, Service};
use crate::publish::{GatewayObjects, PublisherState};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(50);
const PARALLEL_REQUESTS: usize = 8;
const MAX_PROBLEMS: usize = 10;
const FIELD_MANAGER: &str = "landbridge";

/// Runs while this replica is the publisher.
pub struct GatewayController {
    pub kubernetes: Client,
    pub publisher: watch::Receiver<PublisherState>,
    /// Requests that Kubernetes refuses, one sentence each.
    pub problems: watch::Sender<Vec<String>>,
}

/// A write, with the version of the object that it is for. It is sent once, unless it fails.
#[derive(Clone, PartialEq)]
enum Change {
    Class,
    Service(NamespacedName, Option<Value>, Option<Arc<Service>>),
    Status(Box<Status>),
}

impl GatewayController {
    /// # Errors
    /// If the publisher has ended.
    pub async fn run(mut self) -> anyhow::Result<Infallible> {
        // With the error and the time of the next attempt.
        let mut sent = BTreeMap::<(ObjectId, bool), (Change, Option<(String, Instant)>)>::new();
        loop {
            let PublisherState {
                publishing,
                synced,
                gateways,
                ..
            } = self.publisher.borrow_and_update().clone();
            let wanted = if publishing && synced {
                changes(&gateways)
            } else {
                BTreeMap::new()
            };
            sent.retain(|key, _| wanted.contains_key(key));
            let due = wanted.into_iter().filter(|(key, change)| {
                sent.get(key).is_none_or(|(last, failure)| {
                    last != change
                        || failure
                            .as_ref()
                            .is_some_and(|(_, retry)| *retry <= Instant::now())
                })
            });
            let (due, client): (Vec<_>, _) = (due.collect(), self.kubernetes.clone());
            let requests = stream::iter(due).map(|(key, change)| {
                let client = client.clone();
                async move { (Box::pin(change.send(client)).await, key, change) }
            });
            let mut requests = requests.buffer_unordered(PARALLEL_REQUESTS);
            while let Some((result, key, change)) = requests.next().await {
                let problem = result
                    .err()
                    .and_then(|error| change.problem(&key.0, &error));
                if let Some(problem) = problem
                    .as_ref()
                    .filter(|_| sent.get(&key).is_none_or(|(_, failure)| failure.is_none()))
                {
                    warn!(problem, "Gateway API problem");
                }
                sent.insert(
                    key,
                    (
                        change,
                        problem.map(|problem| (problem, Instant::now() + RETRY_INTERVAL)),
                    ),
                );
            }
            let problems: Vec<_> = sent
                .values()
                .filter_map(|(_, failure)| Some(failure.as_ref()?.0.clone()))
                .take(MAX_PROBLEMS)
                .collect();
            self.problems
                .send_if_modified(|known| std::mem::replace(known, problems.clone()) != problems);
            sleep(MIN_PAUSE).await;
            let is_new = |state: &PublisherState| {
                state.gateways != gateways
                    || (state.publishing, state.synced) != (publishing, synced)
            };
            let changed = async { self.publisher.wait_for(is_new).await.map(drop) };
            timeout(RETRY_INTERVAL, changed).await.unwrap_or(Ok(()))?;
        }
    }
}

/// By their object, and whether they are for its status.
fn changes(objects: &GatewayObjects) -> BTreeMap<(ObjectId, bool), Change> {
    let class = objects.lacks_class.then(|| {
        (
            (
                ObjectId::new(Kind::GatewayClass.name(), None, DEFAULT_CLASS),
                false,
            ),
            Change::Class,
        )
    });
    let services = objects.services.iter().map(|(name, (manifest, current))| {
        let id = ObjectId::new(
            Kind::Service.name(),
            Some(name.namespace.as_str()),
            name.name.as_str(),
        );
        (
            (id, false),
            Change::Service(name.clone(), manifest.clone(), current.clone()),
        )
    });
    let statuses = objects
        .statuses
        .iter()
        .chain(&objects.plan.statuses)
        .filter(|status| status.change("").is_some());
    let statuses = statuses.map(|status| {
        (
            (status.id(), true),
            Change::Status(Box::new(status.clone())),
        )
    });
    class.into_iter().chain(services).chain(statuses).collect()
}

impl Change {
    async fn send(&self, client: Client) -> Result<(), Error> {
        let api = |kind: Kind, namespace: Option<&ObjectName>| match namespace {
            Some(namespace) => {
                Api::<DynamicObject>::namespaced_with(client, namespace.as_str(), &kind.resource())
            }
            None => Api::all_with(client, &kind.resource()),
        };
        match self {
            Self::Class => {
                let class = DynamicObject::new(DEFAULT_CLASS, &Kind::GatewayClass.resource())
                    .data(json!({"spec": {"controllerName": CONTROLLER}}));
                api(Kind::GatewayClass, None)
                    .create(&PostParams::default(), &class)
                    .await
                    .map(drop)
            }
            Self::Service(NamespacedName { namespace, name }, Some(manifest), _) => {
                let parameters = PatchParams::apply(FIELD_MANAGER).force();
                api(Kind::Service, Some(namespace))
                    .patch(name.as_str(), &parameters, &Patch::Apply(manifest))
                    .await
                    .map(drop)
            }
            Self::Service(NamespacedName { namespace, name }, None, _) => {
                api(Kind::Service, Some(namespace))
                    .delete(name.as_str(), &DeleteParams::default())
                    .await
                    .map(drop)
            }
            Self::Status(status) => {
                // With the version, it cannot overwrite what another controller has just written.
                let metadata = json!({"resourceVersion": status.revision.resource_version});
                let patch = Patch::Merge(
                    json!({"metadata": metadata, "status": status.change(&rfc3339(SystemTime::now()))}),
                );
                api(status.kind, status.namespace.as_ref())
                    .patch_status(status.name.as_str(), &PatchParams::default(), &patch)
                    .await
                    .map(drop)
            }
        }
    }

    /// `None` if the object has changed meanwhile, so that a new plan follows.
    fn problem(&self, id: &ObjectId, error: &Error) -> Option<String> {
        let reason = match error {
            Error::Api(status) if status.code == 404 && *self == Self::Class => {
                "install the CRDs of Gateway API 1.6".to_owned()
            }
            Error::Api(status)
                if matches!(status.code, 404 | 409)
                    || status.message.contains("is being terminated") =>
            {
                return None;
            }
            Error::Api(status) => status.message.clone(),
            error => chain(error),
        };
        Some(format!("cannot write {id}: {reason}"))
    }
}
