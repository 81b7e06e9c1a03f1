//! A simulated Kubernetes API, for faults and sizes that a real cluster does not have on demand.
//!
//! ```text
//! test ── apply, delete, fail_next ─► store ◄─ HTTP on loopback ─ client under test
//!      ◄─ object, requests ──────────
//! ```
//!
//! It has lists in pages, watches, streaming lists and bookmarks, and accepts writes. It answers requests
//! that Kubernetes would refuse, or that it does not know, with an error, and logs them. But it validates no
//! object and starts no pod: tests of such behaviour need a real cluster.
//!
//! Resources have the names of `kubectl api-resources --output name`, such as `pods` and
//! `networkpolicies.networking.k8s.io`. Objects have names such as `shop/web-1`, and `node-1` if their kind has
//! no namespaces.

mod encoded_object;
mod handler;
mod request;
mod server;
mod store;
#[cfg(test)]
mod tests;
mod watch;

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::watch as signal;

pub use self::encoded_object::EncodedObject;
use self::server::Server;
use self::store::{Resource, Store};
use crate::error::write_error;
use crate::{LabError, ReservedPort};

/// A running simulation. It ends when this is dropped.
#[derive(Debug)]
pub struct SimulatedKubernetesApi {
    port: ReservedPort,
    shared: Arc<Shared>,
    /// `None` while the API is away.
    server: Option<Server>,
}

/// How the simulation answers a request, instead of the right answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiFault {
    /// The requested version is too old. A watch gets status 200 with an event `ERROR`, as from Kubernetes.
    Expired,
    /// Status 429 with this time in `Retry-After`. Only whole seconds are sent.
    TooManyRequests(Duration),
    /// Status 500.
    InternalError,
    /// The connection closes after the first half of the first data.
    Cut,
    /// No data, and the connection stays open. [`SimulatedKubernetesApi::end_watches`] ends a stalled watch.
    Stall,
}

/// A request of a client.
#[derive(Clone, Debug)]
pub struct ApiRequest {
    pub time: Instant,
    /// Method, path and parameters, such as `GET /api/v1/pods?limit=500`.
    pub line: String,
    /// The HTTP status of the answer.
    pub status: u16,
}

/// The state that connections and tests share.
#[derive(Debug)]
struct Shared {
    store: Mutex<Store>,
    /// Notifies watches after each change of the store.
    changes: signal::Sender<()>,
}

impl Shared {
    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Store) -> T) -> T {
        let result = change(&mut self.store());
        self.changes.send_replace(());
        result
    }
}

impl SimulatedKubernetesApi {
    /// Starts an API on loopback, with the built-in resources and no objects.
    ///
    /// # Errors
    /// [`LabError::Io`] if no port is free.
    pub fn start() -> Result<Self, LabError> {
        let port = ReservedPort::new()?;
        let shared = Arc::new(Shared {
            store: Mutex::new(Store::new()),
            changes: signal::Sender::new(()),
        });
        let server = Some(Server::start(port.number(), Arc::clone(&shared))?);
        Ok(Self {
            port,
            shared,
            server,
        })
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port.number())
    }

    /// Writes a kubeconfig file for clients.
    ///
    /// # Errors
    /// [`LabError::Io`] or [`LabError::DiskFull`] if the file cannot be written.
    pub fn write_kubeconfig(&self, path: &Path) -> Result<(), LabError> {
        let name = "simulation";
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": {"server": self.url()}}],
            "users": [{"name": name, "user": {}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
            "current-context": name,
        });
        fs::write(path, config.to_string()).map_err(|error| write_error(path, error))
    }

    /// Closes all connections and refuses new ones, until [`SimulatedKubernetesApi::restart`].
    pub fn stop(&mut self) {
        self.server = None;
    }

    /// Serves again, at the same address and with the same objects.
    ///
    /// # Errors
    /// [`LabError::Io`] if the port cannot be used.
    pub fn restart(&mut self) -> Result<(), LabError> {
        self.stop();
        self.server = Some(Server::start(self.port.number(), Arc::clone(&self.shared))?);
        Ok(())
    }

    /// Creates or replaces an object. A `CustomResourceDefinition` also creates its resource.
    ///
    /// # Panics
    /// If the object has no name, or its kind does not exist.
    #[track_caller]
    pub fn apply(&self, object: Value) {
        if let Err(reason) = self.shared.change(|store| store.apply(object)) {
            panic!("{reason}");
        }
    }

    /// Replaces an object. It is much faster than [`Self::apply`], for benchmarks that share the processors with what they measure.
    ///
    /// # Panics
    /// If the object does not exist.
    #[track_caller]
    pub fn replace(&self, resource: &str, object: &EncodedObject) {
        let replaced = self.shared.change(|store| store.replace(resource, object));
        assert!(
            replaced.is_some(),
            "{resource} has no object {}",
            object.name
        );
    }

    /// Deletes an object.
    ///
    /// # Panics
    /// If it does not exist.
    #[track_caller]
    pub fn delete(&self, resource: &str, name: &str) {
        let deleted = self.shared.change(|store| store.delete(resource, name));
        assert!(deleted.is_some(), "{resource} has no object {name}");
    }

    pub fn object(&self, resource: &str, name: &str) -> Option<Value> {
        let found = self.shared.store().object(resource, name)?;
        serde_json::from_slice(&found).ok()
    }

    /// Returns all objects of a resource, by name.
    pub fn objects(&self, resource: &str) -> Vec<Value> {
        let found = self.shared.store().objects(resource);
        found
            .iter()
            .filter_map(|object| serde_json::from_slice(object).ok())
            .collect()
    }

    /// Answers the next request for a resource with this fault. Several faults answer one request each.
    ///
    /// # Panics
    /// If the resource does not exist.
    #[track_caller]
    pub fn fail_next(&self, resource: &str, fault: ApiFault) {
        self.change_resource(resource, |found| found.faults.push_back(fault));
    }

    /// Ends all watches of a resource, as Kubernetes does after some minutes.
    ///
    /// # Panics
    /// If the resource does not exist.
    #[track_caller]
    pub fn end_watches(&self, resource: &str) {
        self.change_resource(resource, Resource::end_watches);
    }

    #[track_caller]
    fn change_resource(&self, resource: &str, change: impl FnOnce(&mut Resource)) {
        let found = self
            .shared
            .change(|store| store.resource_mut(resource).map(change));
        assert!(found.is_some(), "the API has no resource {resource}");
    }

    /// Forgets all past changes, so that a watch can only start at the current version.
    pub fn forget_history(&self) {
        self.shared.change(Store::forget_history);
    }

    /// Returns the number of running watches of a resource.
    pub fn watches(&self, resource: &str) -> usize {
        self.shared.store().watches(resource)
    }

    /// Returns all requests until now. A watch is among them since its start.
    pub fn requests(&self) -> Vec<ApiRequest> {
        self.shared.store().requests.clone()
    }

    /// Returns the requests that Kubernetes would refuse, or that the simulation does not know.
    pub fn invalid_requests(&self) -> Vec<String> {
        let requests = self.requests().into_iter();
        requests
            .filter(|request| request.status == 400)
            .map(|request| request.line)
            .collect()
    }
}
