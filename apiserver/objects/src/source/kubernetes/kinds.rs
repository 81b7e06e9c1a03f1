//! Runs one Kubernetes API watch for each kind of object, and validates the received objects.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll, pending, select_all, unfold};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::runtime::utils::StreamBackoff;
use kube::runtime::watcher::{self, Config, DefaultBackoff, Event, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::ObjectName;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use crate::model::{
    FieldError, FieldPath, Kind, Object, ObjectId, OptionalApis, PolicyKind, Reader, Warnings,
};

/// A change reported by the Kubernetes watch for one kind of object.
#[derive(Debug)]
pub(super) struct KindEvent {
    pub(super) kind: Kind,
    pub(super) change: Change,
}

#[derive(Debug)]
pub(super) enum Change {
    /// The watch has started to list all objects of the kind.
    ListStarted,
    /// The watch has listed all objects of its kind. Any object that was not listed no longer exists.
    ListEnded,
    Applied(Box<Applied>),
    Deleted(ObjectId),
    /// The Kubernetes API does not serve this optional kind, for example because its CRD is missing.
    Missing,
    /// The watch failed and will be tried again.
    Failed(String),
}

/// An object that was created or updated in Kubernetes, with the result of its validation.
#[derive(Debug)]
pub(super) struct Applied {
    pub(super) id: ObjectId,
    /// The validated object or its validation error. The value is `None` if the object is valid but
    /// not needed.
    pub(super) object: Result<Option<Object>, FieldError>,
    pub(super) warnings: Warnings,
    /// The reference that Kubernetes Events about the object point to.
    pub(super) reference: ObjectReference,
}

/// Lists all policies once, without validating them. Kinds whose CRD is not installed are skipped.
///
/// # Errors
/// If a request to the Kubernetes API fails.
pub(in super::super) async fn list_policy_objects(
    client: &Client,
) -> Result<Vec<(PolicyKind, Value)>, kube::Error> {
    let mut objects = Vec::new();
    for kind in PolicyKind::ALL {
        for mut object in list_served_version(client, kind.kind()).await? {
            object.managed_fields_mut().clear();
            objects.push((
                kind,
                serde_json::to_value(object).map_err(kube::Error::SerdeError)?,
            ));
        }
    }
    Ok(objects)
}

async fn list_served_version(
    client: &Client,
    kind: Kind,
) -> Result<Vec<DynamicObject>, kube::Error> {
    for resource in std::iter::once(kind.resource()).chain(kind.fallback_resource()) {
        let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
        match api.list(&ListParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            listed => return Ok(listed?.items),
        }
    }
    Ok(Vec::new())
}

pub(super) fn watch_all(
    client: &Client,
    kinds: Vec<Kind>,
    apis: &OptionalApis,
) -> SelectAll<BoxStream<'static, KindEvent>> {
    select_all(kinds.into_iter().map(|kind| {
        kind.read_with(Watch {
            client: client.clone(),
            kind,
            filter: Filter::of(kind, apis),
        })
    }))
}

struct Watch {
    client: Client,
    kind: Kind,
    filter: Filter,
}

/// Limits the objects that a watch gets from the Kubernetes API.
#[derive(Default)]
struct Filter {
    namespace: Option<ObjectName>,
    field_selector: Option<String>,
}

impl Filter {
    /// Returns the filter with which no more Secrets are read than needed. Gateways need the TLS
    /// Secrets of all namespaces, and BGP needs the Secrets of any type in one namespace.
    fn of(kind: Kind, apis: &OptionalApis) -> Self {
        let mut filter = Self::default();
        if kind != Kind::Secret {
            return filter;
        }

        if !apis.gateway_api {
            filter.namespace = Some(apis.bgp.secrets_namespace.clone());
        }

        let needs_one_secret = !apis.gateway_api && !apis.bgp.reads_objects;
        filter.field_selector = Some(match apis.bgp.password_secret() {
            Some(name) if needs_one_secret => format!("metadata.name={name}"),
            _ if apis.bgp.reads_secrets() => {
                "type!=helm.sh/release.v1,type!=kubernetes.io/service-account-token".to_owned()
            }
            _ => "type=kubernetes.io/tls".to_owned(),
        });
        filter
    }

    fn config(&self) -> Config {
        Config {
            field_selector: self.field_selector.clone(),
            ..Config::default()
        }
    }
}

impl Reader for Watch {
    type Output = BoxStream<'static, KindEvent>;

    fn typed<K, T: 'static>(
        self,
        validate: fn(K, &mut Warnings) -> Result<Option<T>, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Self::Output
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        watch(
            vec![Api::all(self.client)],
            self.kind,
            self.filter.config(),
            (),
            move |object, warnings| Ok(validate(object, warnings)?.map(Arc::new).map(wrap)),
        )
    }

    fn untyped<T: 'static>(
        self,
        validate: fn(&Value, &mut Warnings) -> Result<T, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Self::Output {
        let resource = self.kind.resource();
        let versions = std::iter::once(resource.clone()).chain(self.kind.fallback_resource());
        let versions = versions.map(|resource| match &self.filter.namespace {
            Some(namespace) => {
                Api::namespaced_with(self.client.clone(), namespace.as_str(), &resource)
            }
            None => Api::all_with(self.client.clone(), &resource),
        });

        watch(
            versions.collect(),
            self.kind,
            self.filter.config(),
            resource,
            move |mut object: DynamicObject, warnings| {
                object.managed_fields_mut().clear();
                let invalid =
                    |error: serde_json::Error| FieldPath::default().error(error.to_string());
                let object = serde_json::to_value(object).map_err(invalid)?;
                Ok(Some(wrap(Arc::new(validate(&object, warnings)?))))
            },
        )
    }
}

/// Watches all objects of one kind, and translates the watch events and errors into [`KindEvent`]s.
/// `versions` has the kind's API versions, starting with the preferred one. `convert` validates each
/// created or updated object.
fn watch<K>(
    versions: Vec<Api<K>>,
    kind: Kind,
    config: Config,
    resource: K::DynamicType,
    convert: impl Fn(K, &mut Warnings) -> Result<Option<Object>, FieldError> + Send + 'static,
) -> BoxStream<'static, KindEvent>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    K::DynamicType: Clone + Send + 'static,
{
    let to_change = move |event: watcher::Result<Event<K>>| match event {
        Ok(Event::Init) => Change::ListStarted,
        Ok(Event::InitDone) => Change::ListEnded,
        Ok(Event::InitApply(object) | Event::Apply(object)) => {
            let id = id_of(&object, &resource);
            let reference = object.object_ref(&resource);
            let mut warnings = Warnings::new();
            let object = convert(object, &mut warnings);
            Change::Applied(Box::new(Applied {
                id,
                object,
                warnings,
                reference,
            }))
        }
        Ok(Event::Delete(object)) => Change::Deleted(id_of(&object, &resource)),
        Err(error) if kind.is_optional() && status_code(&error) == Some(404) => Change::Missing,
        Err(error) => Change::Failed(failure(kind, &error)),
    };

    events(versions, config)
        .map(move |event| KindEvent {
            kind,
            change: to_change(event),
        })
        .boxed()
}

fn id_of<K: Resource>(object: &K, resource: &K::DynamicType) -> ObjectId {
    let metadata = object.meta();
    ObjectId::new(
        &K::kind(resource),
        metadata.namespace.as_deref(),
        metadata.name.as_deref().unwrap_or_default(),
    )
}

/// The minimum time between two full lists of a kind. Random jitter makes it up to twice as long.
const RELIST_INTERVAL: Duration = Duration::from_mins(10);
/// The time after which the API versions of a kind are tried again, if Kubernetes serves none.
const MISSING_KIND_INTERVAL: Duration = Duration::from_secs(10);

/// Watches a kind forever, with backoff after errors.
///
/// The initial list is streamed through a watch, which saves memory here and in the API server
/// (KEP-3157). If the API server rejects streaming lists, a regular list request is used instead.
///
/// The kind is relisted periodically, because after Kubernetes is restored from a backup, a watch
/// continues without an error but misses changes.
fn events<K>(versions: Vec<Api<K>>, config: Config) -> BoxStream<'static, watcher::Result<Event<K>>>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    unfold(
        RelistingWatch::start(versions, config),
        |mut watch| async move {
            let event = watch.next_event().await?;
            Some((event, watch))
        },
    )
    .boxed()
}

/// How a watch fetches the objects that already exist when it starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListMode {
    Streaming,
    Regular,
}

/// A Kubernetes watch that restarts periodically, so that all objects are listed again.
struct RelistingWatch<K> {
    /// The API versions of the kind. The first one that Kubernetes serves is watched.
    versions: Vec<Api<K>>,
    /// The index of the watched version.
    version: usize,
    /// How many versions in a row were not served.
    missing_versions: usize,
    config: Config,
    list_mode: ListMode,
    relist_at: Instant,
    stream: BoxStream<'static, watcher::Result<Event<K>>>,
}

impl<K> RelistingWatch<K>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    fn start(versions: Vec<Api<K>>, config: Config) -> Self {
        let list_mode = ListMode::Streaming;
        let stream = Self::open_stream(&versions[0], config.clone(), list_mode);
        Self {
            versions,
            version: 0,
            missing_versions: 0,
            config,
            list_mode,
            relist_at: next_relist_time(),
            stream,
        }
    }

    fn open_stream(
        api: &Api<K>,
        mut config: Config,
        list_mode: ListMode,
    ) -> BoxStream<'static, watcher::Result<Event<K>>> {
        if list_mode == ListMode::Streaming {
            config = config.streaming_lists();
        }
        StreamBackoff::new(watcher(api.clone(), config), DefaultBackoff::default()).boxed()
    }

    fn restart(&mut self) {
        self.stream = Self::open_stream(
            &self.versions[self.version],
            self.config.clone(),
            self.list_mode,
        );
    }

    /// Moves on from an API version that is not served. Returns false if none of them is, and then
    /// pauses the watch. An upgrade of the CRD must not look like the deletion of all its objects.
    fn try_next_version(&mut self) -> bool {
        self.version = (self.version + 1) % self.versions.len();
        self.missing_versions += 1;
        if self.missing_versions < self.versions.len() {
            self.restart();
            return true;
        }

        self.missing_versions = 0;
        self.stream = pending().boxed();
        self.relist_at = Instant::now() + MISSING_KIND_INTERVAL;
        false
    }

    async fn next_event(&mut self) -> Option<watcher::Result<Event<K>>> {
        loop {
            let event = tokio::select! {
                event = self.stream.next() => event?,
                () = sleep_until(self.relist_at) => {
                    self.restart();
                    self.relist_at = next_relist_time();
                    continue;
                }
            };

            // An API server without streaming lists rejects the request as invalid, so fall back to
            // a regular list request.
            let is_invalid_request = event
                .as_ref()
                .is_err_and(|error| matches!(status_code(error), Some(400 | 422)));
            if self.list_mode == ListMode::Streaming && is_invalid_request {
                self.list_mode = ListMode::Regular;
                self.restart();
                continue;
            }

            let is_not_served = event
                .as_ref()
                .is_err_and(|error| status_code(error) == Some(404));
            if !is_not_served {
                self.missing_versions = 0;
            } else if self.versions.len() > 1 && self.try_next_version() {
                continue;
            }
            return Some(event);
        }
    }
}

fn next_relist_time() -> Instant {
    Instant::now() + RELIST_INTERVAL.mul_f64(1.0 + fastrand::f64())
}

/// Returns the HTTP status of an error response.
fn status_code(error: &watcher::Error) -> Option<u16> {
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => Some(status.code),
        _ => None,
    }
}

/// Describes a watch error for the user, with advice on how to fix it where possible.
fn failure(kind: Kind, error: &watcher::Error) -> String {
    let ApiResource { plural, group, .. } = kind.resource();
    let resource = if group.is_empty() {
        plural
    } else {
        format!("{plural}.{group}")
    };
    match status_code(error) {
        Some(401) => {
            format!("the Kubernetes API refuses the credentials for {resource}; check --kubeconfig")
        }
        Some(403) => format!(
            "the Kubernetes API does not allow reading {resource}; grant list and watch in a ClusterRole"
        ),
        _ => format!(
            "cannot read {resource} from the Kubernetes API: {}",
            chain(error)
        ),
    }
}
