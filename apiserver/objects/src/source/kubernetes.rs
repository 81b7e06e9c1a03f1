//! Reads the cluster's objects from the Kubernetes API, and watches them for changes.
//!
//! ```text
//! API ─ kinds: one watch for each kind ─► events ─► ObservedObjects ─► watch: Arc<Objects>
//!  ▲                                                     ├► watch: Problems
//!  └──── Events about unusable objects ◄─ event_reporter ┘
//! ```
//!
//! - The objects are published once every kind has been listed. After that, they remain in use even
//!   while the API is unavailable.
//! - An object that cannot be used affects no other object.

mod availability;
mod connection;
mod crds;
mod event_reporter;
mod kinds;
mod observed_objects;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use kube::Client;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::event_reporter::EventReporter;
use self::observed_objects::ObservedObjects;
use super::{Problems, Source};
use crate::model::addresses::Ipam;
use crate::model::{Object, Objects, OptionalApis};
use crate::source::brake::PruneRequests;

pub use availability::check_availability;
pub use connection::{addresses, client_config, connect};
pub use event_reporter::event_note;
pub(super) use kinds::list_policy_objects;

/// The minimum time between two published versions of the objects. An isolated change is published
/// immediately, while the changes of a rollout are batched.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(5);
/// How often to clear watch errors that have not recurred, and to remove deleted objects whose
/// removal delay is over.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

impl Source {
    /// Watches the objects of a Kubernetes cluster until `stop` is cancelled.
    ///
    /// Returns immediately. If the API is unavailable, that is reported in [`Source::problems`].
    pub fn watch_kubernetes(
        client: Client,
        ipam: Ipam,
        apis: OptionalApis,
        stop: CancellationToken,
    ) -> Self {
        let (objects, objects_receiver) = watch::channel(None);
        let (problems, problems_receiver) = watch::channel(Problems::default());
        let watcher = KubernetesWatcher {
            observed: ObservedObjects::new(&apis),
            apis,
            ipam,
            crd_problems: Vec::new(),
            objects,
            problems,
            events: EventReporter::start(client.clone(), stop.clone()),
        };

        let prune = PruneRequests::default();
        let requests = prune.subscribe();
        let task = tokio::spawn(async move {
            stop.run_until_cancelled(watcher.run(client, requests))
                .await;
        });
        Self {
            objects: objects_receiver,
            problems: problems_receiver,
            prune,
            task,
        }
    }
}

/// The task that watches the Kubernetes API and publishes its objects and problems.
struct KubernetesWatcher {
    observed: ObservedObjects,
    apis: OptionalApis,
    ipam: Ipam,
    crd_problems: Vec<super::Problem>,
    objects: watch::Sender<Option<Arc<Objects>>>,
    problems: watch::Sender<Problems>,
    events: EventReporter,
}

impl KubernetesWatcher {
    async fn run(mut self, client: Client, mut prune: watch::Receiver<u64>) {
        let mut events = kinds::watch_all(&client, self.observed.kinds(), &self.apis);
        let mut crds = Box::pin(crds::watch_crds(client));
        let mut expiry = interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_publish_at = Instant::now();
        let mut is_waiting = false;

        loop {
            tokio::select! {
                Some(event) = events.next() => self.observe(event),
                Some(problems) = crds.next() => self.crd_problems = problems,
                Ok(()) = prune.changed() => self.observed.prune(Instant::now()),
                _ = expiry.tick() => self.observed.expire(Instant::now()),
                () = sleep_until(next_publish_at.into()), if is_waiting => {}
            }

            is_waiting = Instant::now() < next_publish_at;
            if !is_waiting {
                self.publish();
                next_publish_at = Instant::now() + PUBLISH_INTERVAL;
            }
        }
    }

    fn observe(&mut self, mut event: kinds::KindEvent) {
        if let kinds::Change::Applied(applied) = &mut event.change
            && let Ok(Some(Object::Node(node))) = &mut applied.object
            && matches!(self.ipam, Ipam::ClusterPool | Ipam::Migration)
        {
            Arc::make_mut(node).ignore_declared_cidrs();
        }
        if let Some(problem) = self.observed.apply(event, Instant::now()) {
            self.events.report(problem);
        }
    }

    /// Notifies subscribers if the problems or objects have changed, and logs each new problem.
    /// Objects are only published once every kind has been listed.
    fn publish(&self) {
        self.problems.send_if_modified(|current_problems| {
            let problems = [&self.observed.problems()[..], &self.crd_problems].concat();
            let is_new = **current_problems != *problems;
            if is_new {
                let logged_problems: HashSet<_> = current_problems.iter().collect();
                for problem in problems
                    .iter()
                    .filter(|problem| !logged_problems.contains(problem))
                {
                    warn!(problem = %problem, "Kubernetes API problem");
                }
                *current_problems = problems.into();
            }
            is_new
        });

        self.objects.send_if_modified(|current_objects| {
            let Some(objects) = self.observed.objects() else {
                return false;
            };
            if current_objects
                .as_deref()
                .is_some_and(|current_objects| current_objects.is_same(objects))
            {
                return false;
            }

            if current_objects.is_none() {
                info!(
                    nodes = objects.nodes.len(),
                    pods = objects.pods.len(),
                    "read all objects"
                );
            }
            *current_objects = Some(Arc::new(objects.clone()));
            true
        });
    }
}
