//! Assigns addresses to services of type `LoadBalancer`, and writes them into their status, where `kubectl get services`
//! shows them.
//!
//! A service that already has an address from a different load balancer is left unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::Service as KubernetesService;
use kube::api::{Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Api, Client, Resource};
use landbridge_daemon::chain;
use landbridge_daemon::chart::translate_flags;
use landbridge_kvstore_client::{Backoff, KvClient};
use landbridge_kvstore_schema::{LandbridgeRecord as _, NamespacedName, ReuseRecord, rfc3339};
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::control_plane::{
    AssignedIps, LoadBalancerIps, Released, assign_load_balancer_ips,
};
use landbridge_objects::load_balancer_pool::AddressPools;
use landbridge_objects::{AddressCondition, LatestObjects, LoadBalancer, Objects, Service};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

/// How long to batch changes of Kubernetes objects, because a rollout changes many objects at once.
const DEBOUNCE_TIME: Duration = Duration::from_millis(50);

/// Assigns IPs from the pools to `LoadBalancer` services while this replica is the publisher.
pub struct LoadBalancerAssigner {
    pub client: Client,
    /// The store in which the IPs that services have released are saved, so that a replica that
    /// takes over does not reuse them too soon.
    pub store: Option<KvClient>,
    pub objects: LatestObjects,
    pub is_publisher: watch::Receiver<bool>,
    /// The pool in the apiserver's settings, and the CIDRs that no pool may overlap.
    pub cidrs: ClusterCidrs,
    /// Reports one message for each service that cannot get a load balancer IP, and for each pool
    /// that is in conflict.
    pub problems: watch::Sender<Vec<String>>,
}

/// The load balancer IP assignments that are remembered between reconciliations.
#[derive(Default)]
struct Assignments {
    /// The IPs of each service. They are kept here because a written status takes a while to come
    /// back from the Kubernetes API.
    ips: LoadBalancerIps,
    /// The load balancer IPs that services have released.
    released: Released<IpAddr>,
}

impl LoadBalancerAssigner {
    /// Reconciles the load balancer IPs whenever services, nodes or pools change, and retries failed
    /// status updates with backoff. Pauses while this replica is not the publisher.
    ///
    /// # Errors
    /// Fails if the publisher task or the watch of the cluster's objects has ended.
    pub async fn run(mut self) -> anyhow::Result<Infallible> {
        let mut assignments = Assignments::default();
        let mut retries_at = None;
        let mut backoff = Backoff::default();
        // The Kubernetes objects as of the last reconciliation, or `None` if none has run since
        // this replica took over assigning IPs.
        let mut last_objects: Option<Objects> = None;

        loop {
            if !*self.is_publisher.borrow_and_update() {
                // Another replica may assign IPs from now on, so forget this replica's assignments.
                assignments.ips = LoadBalancerIps::new();
                last_objects = None;
                self.problems.send_replace(Vec::new());
                self.is_publisher
                    .wait_for(|is_publisher| *is_publisher)
                    .await?;
            }

            let latest = self.objects.borrow_and_update().clone();
            let is_retry_due = retries_at.is_some_and(|retry_time| retry_time <= Instant::now());
            let has_changed = |latest: &Objects| {
                last_objects
                    .as_ref()
                    .is_none_or(|last_objects| !is_same(last_objects, latest))
            };
            if let Some(latest) = latest
                && (is_retry_due || has_changed(&latest))
            {
                // After becoming the publisher, load the IPs that the previous publisher has
                // released.
                if last_objects.is_none()
                    && let Some(released) = self.read_released().await
                {
                    assignments.released = released;
                }

                let is_written = self.reconcile(&latest, &mut assignments).await;
                retries_at = backoff
                    .after(is_written)
                    .map(|pause| Instant::now() + pause);
                last_objects = Some(Objects::clone(&latest));
            }

            tokio::select! {
                changed = self.objects.changed() => changed?,
                changed = self.is_publisher.changed() => changed?,
                () = sleep_until(retries_at.unwrap_or_else(Instant::now)), if retries_at.is_some() => {}
            }
            sleep(DEBOUNCE_TIME).await;
        }
    }

    /// Assigns IPs to all `LoadBalancer` services, writes their status, and reports the services
    /// that got no IP. Returns whether the Kubernetes API accepted all status updates.
    async fn reconcile(&self, objects: &Objects, assignments: &mut Assignments) -> bool {
        let previously_released = assignments.released.clone();
        let pools = AddressPools::new(&self.cidrs, objects);
        add_known(&mut assignments.ips, objects, &pools);
        let assigned =
            assign_load_balancer_ips(objects, &assignments.ips, &mut assignments.released, &pools);

        let is_written = self.write(objects, &pools, &assigned).await;
        if assignments.released != previously_released {
            self.save_released(&assignments.released).await;
        }

        let mut problems = pools.problems(objects);
        problems.extend(assigned.problems.into_values());
        self.problems.send_replace(problems);
        assignments.ips = assigned.ips;
        is_written
    }

    /// Reads from the store which load balancer IPs were released and should not be reused too
    /// soon. Returns `None` instead of an error, because services must get IPs even if the read
    /// fails.
    async fn read_released(&self) -> Option<Released<IpAddr>> {
        let key = ReuseRecord::LoadBalancerIps.key().to_string();
        let record = self.store.as_ref()?.get(&key).await.ok()??;
        Released::decode(&key, &record.value).ok()
    }

    async fn save_released(&self, released: &Released<IpAddr>) {
        let key = ReuseRecord::LoadBalancerIps.key().to_string();
        if let Some(store) = &self.store
            && let Err(error) = store.put(&key, released.encode(), None).await
        {
            warn!(
                error = chain(&error),
                "cannot save the released load balancer addresses"
            );
        }
    }

    /// Updates each Service status that differs from the assigned addresses. Returns whether the
    /// Kubernetes API accepted all updates.
    async fn write(&self, objects: &Objects, pools: &AddressPools, assigned: &AssignedIps) -> bool {
        let mut is_written = true;
        for (name, service) in &objects.services {
            let Some(load_balancer) = service.load_balancer.as_deref() else {
                continue;
            };
            let ips = assigned.ips.get(name).cloned().unwrap_or_default();
            let problem = assigned.problems.get(name);
            let status = if pools.serves(load_balancer) {
                assigned_status(load_balancer, &ips, problem, &assigned.ips)
            } else {
                released_status(load_balancer)
            };
            let Some(status) = status else { continue };

            match self.patch(service, status).await {
                Ok(patched) => {
                    info!(service = %name, addresses = ?ips, "load balancer addresses written");
                    if let Some(problem) = problem {
                        self.report(&patched, problem).await;
                    }
                }
                Err(error) => {
                    is_written = false;
                    let error = chain(&error);
                    warn!(service = %name, error, "cannot write the load balancer address of a service, retrying");
                }
            }
        }
        is_written
    }

    async fn patch(&self, service: &Service, status: Value) -> kube::Result<KubernetesService> {
        let NamespacedName { namespace, name } = &service.name;
        let services =
            Api::<KubernetesService>::namespaced(self.client.clone(), namespace.as_str());
        let patch = Patch::Strategic(json!({ "status": status }));
        services
            .patch_status(name.as_str(), &PatchParams::default(), &patch)
            .await
    }

    /// Creates a warning Event that says why a service has no load balancer IP. The Event is shown
    /// by `kubectl describe service`.
    async fn report(&self, service: &KubernetesService, problem: &str) {
        let recorder = Recorder::new(self.client.clone(), Reporter::from("landbridge-apiserver"));
        let event = Event {
            type_: EventType::Warning,
            reason: "NoLoadBalancerAddress".to_owned(),
            note: Some(translate_flags(problem).into_owned()),
            action: "AssignAddress".to_owned(),
            secondary: None,
        };
        if let Err(error) = recorder.publish(&event, &service.object_ref(&())).await {
            warn!(
                error = chain(&error),
                "cannot create an Event about a service"
            );
        }
    }
}

/// Whether the objects that load balancer IP assignment depends on are unchanged.
fn is_same(known: &Objects, latest: &Objects) -> bool {
    known.services.ptr_eq(&latest.services)
        && known.nodes.ptr_eq(&latest.nodes)
        && known.ip_pools.ptr_eq(&latest.ip_pools)
        && known.l2_policies.ptr_eq(&latest.l2_policies)
        && known.service_cidrs.ptr_eq(&latest.service_cidrs)
        && known.invalid_objects == latest.invalid_objects
}

/// Adopts the load balancer IPs in each service's status as its previous assignment, unless this
/// replica already remembers an assignment for the service.
fn add_known(previous_ips: &mut LoadBalancerIps, objects: &Objects, pools: &AddressPools) {
    for (name, service) in &objects.services {
        let Some(load_balancer) = &service.load_balancer else {
            continue;
        };

        let is_inherited = load_balancer.is_foreign && pools.serves(load_balancer);
        let addresses = if is_inherited {
            &load_balancer.assigned_by_cilium
        } else {
            &load_balancer.assigned
        };
        if !addresses.is_empty() {
            let entry = previous_ips.entry(name.clone());
            entry.or_insert_with(|| addresses.clone());
        }
    }
}

/// Returns the status patch that assigns `ips` to a service, or `None` if the status is up to date.
fn assigned_status(
    current: &LoadBalancer,
    ips: &BTreeSet<IpAddr>,
    problem: Option<&String>,
    all_ips: &LoadBalancerIps,
) -> Option<Value> {
    let condition = match problem {
        Some(problem) if ips.is_empty() => AddressCondition {
            is_assigned: false,
            message: translate_flags(problem).into_owned(),
        },
        // The service has no cluster IP yet and thus no load balancer IP, so clear any earlier
        // status.
        None if ips.is_empty() => return released_status(current),
        _ => AddressCondition::assigned(ips),
    };
    if current.assigned == *ips && current.condition.as_ref() == Some(&condition) {
        return None;
    }

    let (status, reason) = if condition.is_assigned {
        ("True", "Assigned")
    } else {
        ("False", "NoAddress")
    };
    let ingress: Vec<_> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
    let condition = json!({
        "type": AddressCondition::TYPE, "status": status, "reason": reason, "message": condition.message,
        "lastTransitionTime": holding_since(current, ips, all_ips).map_or_else(|| rfc3339(SystemTime::now()), str::to_owned),
    });
    Some(json!({ "loadBalancer": { "ingress": ingress }, "conditions": [condition] }))
}

/// Returns since when a service has had an address, if that still holds with the new `ips`. The time
/// decides who keeps a shared address, so a service that joins the address of another one starts over.
fn holding_since<'a>(
    current: &'a LoadBalancer,
    ips: &BTreeSet<IpAddr>,
    all_ips: &LoadBalancerIps,
) -> Option<&'a str> {
    let old_ips = &current.assigned | &current.assigned_by_cilium;
    let is_shared = |address| all_ips.values().filter(|ips| ips.contains(address)).count() > 1;

    if old_ips.is_disjoint(ips) || ips.difference(&old_ips).any(is_shared) {
        return None;
    }
    current.assigned_at.as_deref()
}

/// Returns the status patch for a service that no longer gets an address from the pool, or `None`
/// if the status is up to date.
fn released_status(current: &LoadBalancer) -> Option<Value> {
    current.condition.as_ref()?;
    let mut status = BTreeMap::from([(
        "conditions",
        json!([{ "$patch": "delete", "type": AddressCondition::TYPE }]),
    )]);
    if !current.assigned.is_empty() {
        status.insert("loadBalancer", json!({ "ingress": null }));
    }
    Some(json!(status))
}
