//! Writes the desired Gateway API state to Kubernetes: the default `GatewayClass`, the Service of
//! each Gateway, and the status of Gateway API objects. The publisher task computes that state.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{NamespacedName, ObjectName, rfc3339};
use landbridge_objects::gateway::{CONTROLLER, DEFAULT_CLASS, Status};
use landbridge_objects::{Kind, ObjectId, Service};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::publish::{GatewayObjects, GatewayService, PublisherState};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(50);
const PARALLEL_REQUESTS: usize = 8;
const MAX_PROBLEMS: usize = 10;
const FIELD_MANAGER: &str = "landbridge";

/// Writes Gateway API objects to Kubernetes while this replica is the publisher.
pub struct GatewayController {
    pub kubernetes: Client,
    pub publisher: watch::Receiver<PublisherState>,
    /// Reports one message for each write that the Kubernetes API has rejected.
    pub problems: watch::Sender<Vec<String>>,
}

/// A write to the Kubernetes API, including the version of the object that it modifies. An
/// identical write is sent again only if the previous attempt failed.
#[derive(Clone, PartialEq)]
enum Change {
    Class,
    Service {
        name: NamespacedName,
        /// The desired manifest of a Gateway's Service, or `None` to delete the Service.
        manifest: Option<Value>,
        /// The Service as it exists in Kubernetes. It is included so that the desired state is
        /// applied again whenever the Service is modified.
        current: Option<Arc<Service>>,
    },
    Status(Box<Status>),
}

/// The target of a write to the Kubernetes API: an object, or its status subresource.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    id: ObjectId,
    is_status: bool,
}

/// The last write that was sent to Kubernetes for an object, and its failure if it failed.
struct SentChange {
    change: Change,
    failure: Option<Failure>,
}

/// Why a write to the Kubernetes API failed, and when to retry it.
struct Failure {
    problem: String,
    retry_at: Instant,
}

impl SentChange {
    /// Returns whether `change` has to be sent to Kubernetes. That is the case if it differs from
    /// the last write to the same object, or if that write failed and is due for a retry.
    fn needs_resend(&self, change: &Change) -> bool {
        let failure = self.failure.as_ref();
        self.change != *change || failure.is_some_and(|failure| failure.retry_at <= Instant::now())
    }
}

impl GatewayController {
    /// Writes the desired Gateway API objects to Kubernetes whenever they change, and retries
    /// failed writes. Writes nothing unless this replica is the publisher and has published all
    /// records.
    ///
    /// # Errors
    /// Fails if the publisher task has ended.
    pub async fn run(mut self) -> anyhow::Result<Infallible> {
        let mut sent_changes = BTreeMap::<Target, SentChange>::new();
        loop {
            let PublisherState {
                publishing,
                synced,
                gateways,
                ..
            } = self.publisher.borrow_and_update().clone();
            let desired_changes = if publishing && synced {
                changes(&gateways)
            } else {
                BTreeMap::new()
            };
            sent_changes.retain(|target, _| desired_changes.contains_key(target));

            let due_changes: Vec<_> = desired_changes
                .into_iter()
                .filter(|(target, change)| {
                    sent_changes
                        .get(target)
                        .is_none_or(|sent| sent.needs_resend(change))
                })
                .collect();
            send_changes(&self.kubernetes, due_changes, &mut sent_changes).await;

            let problems: Vec<_> = sent_changes
                .values()
                .filter_map(|sent| Some(sent.failure.as_ref()?.problem.clone()))
                .take(MAX_PROBLEMS)
                .collect();
            self.problems
                .send_if_modified(|known| std::mem::replace(known, problems.clone()) != problems);

            // Wait for a new desired state, but wake up in time to retry failed writes.
            sleep(MIN_PAUSE).await;
            let is_new = |state: &PublisherState| {
                state.gateways != gateways
                    || state.publishing != publishing
                    || state.synced != synced
            };
            let changed = async { self.publisher.wait_for(is_new).await.map(drop) };
            timeout(RETRY_INTERVAL, changed).await.unwrap_or(Ok(()))?;
        }
    }
}

/// Sends writes to Kubernetes concurrently, and records each outcome in `sent_changes`. Only the
/// first of several consecutive failures for an object is logged.
async fn send_changes(
    client: &Client,
    due_changes: Vec<(Target, Change)>,
    sent_changes: &mut BTreeMap<Target, SentChange>,
) {
    let requests = stream::iter(due_changes).map(|(target, change)| {
        let client = client.clone();
        async move { (Box::pin(change.send(client)).await, target, change) }
    });

    let mut requests = requests.buffer_unordered(PARALLEL_REQUESTS);
    while let Some((result, target, change)) = requests.next().await {
        let problem = result
            .err()
            .and_then(|error| change.problem(&target.id, &error));
        let was_failing = sent_changes
            .get(&target)
            .is_some_and(|sent| sent.failure.is_some());
        if !was_failing && let Some(problem) = &problem {
            warn!(problem, "Gateway API problem");
        }

        let failure = problem.map(|problem| Failure {
            problem,
            retry_at: Instant::now() + RETRY_INTERVAL,
        });
        sent_changes.insert(target, SentChange { change, failure });
    }
}

/// Returns the Kubernetes API writes that create the default `GatewayClass`, and update the
/// Services of Gateways and the status of Gateway API objects.
fn changes(objects: &GatewayObjects) -> BTreeMap<Target, Change> {
    let mut changes = BTreeMap::new();
    if objects.lacks_class {
        let id = ObjectId::new(Kind::GatewayClass.name(), None, DEFAULT_CLASS);
        let target = Target {
            id,
            is_status: false,
        };
        changes.insert(target, Change::Class);
    }

    for (name, GatewayService { manifest, current }) in &objects.services {
        let id = ObjectId::new(
            Kind::Service.name(),
            Some(name.namespace.as_str()),
            name.name.as_str(),
        );
        let target = Target {
            id,
            is_status: false,
        };
        changes.insert(
            target,
            Change::Service {
                name: name.clone(),
                manifest: manifest.clone(),
                current: current.clone(),
            },
        );
    }

    for status in objects.statuses.iter().chain(&objects.plan.statuses) {
        // Pass an empty `lastTransitionTime`, because the result is only used to check whether the
        // status needs an update.
        if status.change("").is_some() {
            let target = Target {
                id: status.id(),
                is_status: true,
            };
            changes.insert(target, Change::Status(Box::new(status.clone())));
        }
    }
    changes
}

impl Change {
    /// Sends this write to Kubernetes. It creates the default `GatewayClass`, applies or deletes a
    /// Gateway's Service, or patches an object's status.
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
            Self::Service {
                name: NamespacedName { namespace, name },
                manifest: Some(manifest),
                ..
            } => {
                let parameters = PatchParams::apply(FIELD_MANAGER).force();
                api(Kind::Service, Some(namespace))
                    .patch(name.as_str(), &parameters, &Patch::Apply(manifest))
                    .await
                    .map(drop)
            }
            Self::Service {
                name: NamespacedName { namespace, name },
                manifest: None,
                ..
            } => api(Kind::Service, Some(namespace))
                .delete(name.as_str(), &DeleteParams::default())
                .await
                .map(drop),
            Self::Status(status) => {
                // The resource version keeps the patch from overwriting another controller's update.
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

    /// Describes a failed write to Kubernetes. Returns `None` if the object was changed or deleted
    /// in the meantime, because the desired state is then recomputed anyway.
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
