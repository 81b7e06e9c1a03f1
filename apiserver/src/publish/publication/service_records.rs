//! Computes the records of a service, and makes them fit into the store and into the
//! [budgets](super::service_budgets) of the service's namespace.
//!
//! | The service | What is published |
//! |---|---|
//! | is too large for one record | the backends that fit |
//! | is new, and exceeds a budget | nothing |
//! | is published, and outgrows its namespace's bytes of services | the backends that fit |
//! | is published, and there is no room for its shared records or its export | its local record |
//! | is published, and not even its local record without backends fits | nothing |
//!
//! An earlier version of a record is never kept, because it could list a deleted backend whose
//! address another pod gets.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{ClusterEndpointSlice, Kind, LocalService, NamespacedName, Usage};
use landbridge_objects::budgets::OverBudget;
use landbridge_objects::{ClusterIps, Service};

use super::Publication;
use super::service_budgets::ServiceSize;
use crate::publish::records::{
    MAX_RECORD_BYTES, Records, largest_record_bytes, total_record_bytes,
};
use crate::publish::services::ServiceBackends;

/// The order in which a new publisher admits services, so that each keeps its part of the budgets
/// of its namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AdmissionPriority {
    /// The service is already charged, or the store has all its records as they should be.
    Settled,
    /// The service has changed or is published in part, so it may want more room than it had.
    Published,
    New,
}

/// How much of a service the budgets of its namespace allow.
enum Admission {
    Complete,
    /// These smaller records take the place of the service's records.
    Reduced(Records),
    Refused {
        reason: String,
    },
}

/// Which agents get the records of a service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    /// The agents of this cluster. If the service is shared, also the agents of other clusters.
    AsDeclared,
    ThisCluster,
}

impl Publication {
    /// Returns the records to publish for a service, and charges them to its namespace.
    pub(super) fn admit_service(&mut self, name: &NamespacedName) -> Records {
        let wanted = self.wanted_records(name);

        let admitted = match self.fit_into_budgets(name, &wanted) {
            Admission::Complete => wanted,
            Admission::Reduced(reduced) => {
                self.withdraw(wanted.records);
                reduced
            }
            Admission::Refused { reason } => {
                self.withdraw(wanted.records);

                let mut problems = wanted.problems;
                problems.push(format!("service {name} is not published: {reason}"));
                Records {
                    records: Vec::new(),
                    problems,
                }
            }
        };

        self.track_slice_keys(name, &admitted.records);
        admitted
    }

    pub(super) fn admission_priority(&self, name: &NamespacedName) -> AdmissionPriority {
        if !self.is_published(name) {
            return AdmissionPriority::New;
        }
        if self.service_budgets.is_charged(name) {
            return AdmissionPriority::Settled;
        }

        let wanted = self.wanted_records(name).records;
        if wanted
            .iter()
            .all(|(key, value)| self.stored.has(key, value))
        {
            AdmissionPriority::Settled
        } else {
            AdmissionPriority::Published
        }
    }

    /// Returns the records that a service has if no budget limits it.
    fn wanted_records(&self, name: &NamespacedName) -> Records {
        self.service_records(name, Audience::AsDeclared, usize::MAX)
    }

    /// Deletes the stored versions of `records`, unless this reconciliation writes their keys.
    fn withdraw(&mut self, records: Vec<(String, Vec<u8>)>) {
        let keys = records.into_iter().map(|(key, _)| key);
        self.pending.earlier_keys.extend(keys);
    }

    fn is_published(&self, name: &NamespacedName) -> bool {
        self.stored.contains(&LocalService::key(name).to_string())
    }

    /// Charges the `wanted` records of a service to its namespace, or as much of them as fits.
    fn fit_into_budgets(&mut self, name: &NamespacedName, wanted: &Records) -> Admission {
        if wanted.records.is_empty() {
            self.service_budgets.remove(name);
            return Admission::Complete;
        }

        let largest_bytes = largest_record_bytes(&wanted.records);
        if largest_bytes > MAX_RECORD_BYTES {
            self.service_budgets.remove(name);
            let reason = format!(
                "it has {largest_bytes} bytes even without backends, and the limit is \
                 {MAX_RECORD_BYTES}; use fewer ports or labels"
            );
            return Admission::Refused { reason };
        }

        let size = ServiceSize::of(&wanted.records, &self.facts.origin.keyspace);
        let admission = match self.service_budgets.admit(name, size) {
            Ok(()) => Ok(Admission::Complete),
            // Refusing a published service would cut off its clients.
            Err(_) if self.is_published(name) => self.admit_reduced(name).map(Admission::Reduced),
            Err(error) => Err(error),
        };
        admission.unwrap_or_else(|error| Admission::Refused {
            reason: error.to_string(),
        })
    }

    /// Charges and returns as much of a service as the budgets of its namespace have room for.
    fn admit_reduced(&mut self, name: &NamespacedName) -> Result<Records, OverBudget> {
        let room_bytes = self.service_budgets.free_bytes(&name.namespace);
        let mut admit_for = |audience| {
            let records = self.service_records(name, audience, room_bytes);
            let size = ServiceSize::of(&records.records, &self.facts.origin.keyspace);
            self.service_budgets.charge(name, size)?;
            Ok(records)
        };

        admit_for(Audience::AsDeclared).or_else(|reason: OverBudget| {
            let mut records = admit_for(Audience::ThisCluster)?;
            records.problems.push(format!(
                "service {name} is not shared with other clusters: {reason}"
            ));
            Ok(records)
        })
    }

    /// Remembers the store keys of the endpoint slices among a service's new `records`, and makes
    /// the keys of its previous slices candidates for deletion.
    fn track_slice_keys(&mut self, service: &NamespacedName, records: &[(String, Vec<u8>)]) {
        let prefix = self
            .facts
            .origin
            .keyspace
            .watch_prefix(Kind::EndpointSlices);
        let keys: Vec<_> = records
            .iter()
            .map(|(key, _)| key)
            .filter(|key| prefix.contains(key.as_bytes()))
            .cloned()
            .collect();

        let old_keys = self.slice_keys.remove(service).unwrap_or_default();
        self.pending.earlier_keys.extend(old_keys);
        if !keys.is_empty() {
            self.slice_keys.insert(service.clone(), keys);
        }
    }

    /// Returns the records of a service, with as many backends as fit into `room_bytes` in total.
    /// `ExternalName` services have no records.
    fn service_records(
        &self,
        name: &NamespacedName,
        audience: Audience,
        room_bytes: usize,
    ) -> Records {
        let Some(service) = self.objects.services.get(name) else {
            return Records::default();
        };
        if service.cluster_ips == ClusterIps::EXTERNAL_NAME {
            return Records::default();
        }

        // An imported service takes its local backends from the Service that this cluster exports.
        let slices = self
            .slices
            .get(service.export.as_ref().map_or(name, |export| &export.name))
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|slice| slice.without_stale_endpoints(&self.objects))
            .collect::<Vec<_>>();
        let policy = self.objects.service_policy(service);
        let settings = policy.map(|(policy, _)| &policy.failover);
        let mut backends =
            ServiceBackends::new(service, settings, slices.iter().map(AsRef::as_ref));

        let mut records = encode_to_fit(name, &mut backends, room_bytes, |backends| {
            self.encode_service(service, backends, audience)
        });
        records
            .problems
            .extend(backends.problems(&self.facts, &self.addressing.pools));
        records.problems.extend(self.announcement_problem(service));

        if let Some((applied_policy, Some(ignored_policy))) = policy {
            let used = &applied_policy.name.name;
            let other = &ignored_policy.name.name;
            records.problems.push(format!(
                "service {name} ignores GlobalServicePolicy {other}, because {used} selects it in the same way; change one of their selectors"
            ));
        }
        records
    }

    /// Returns the records of a service for this cluster's agents and for other clusters.
    fn encode_service(
        &self,
        service: &Service,
        backends: &ServiceBackends<'_>,
        audience: Audience,
    ) -> Records {
        let mut records = Records::default();
        let mut local_service = backends.local(&self.facts, &self.addressing.pools);
        self.add_announcements(service, &mut local_service.external);
        local_service.external.routable = self.routable(service, &local_service);
        records.landbridge(&LocalService::key(&service.name), &local_service);

        if audience == Audience::AsDeclared
            && let Some(exported) = backends.exported(&self.cilium)
            && self.objects.is_global(&service.name.namespace)
        {
            let origin = &self.facts.origin;
            records.add(
                origin.keyspace.key(&exported.record_name()),
                exported.encode(origin),
            );
            // Cilium after 1.20 reads endpoint slices instead of service records, so publish them
            // if any peer runs Cilium.
            if self.cilium.exist {
                for slice in ClusterEndpointSlice::split(&exported, &origin.keyspace.cluster) {
                    records.add(
                        origin.keyspace.key(&slice.record_name()),
                        slice.encode(origin),
                    );
                }
            }
            if let Some(export) = &service.export {
                records.add(
                    origin.keyspace.key(&export.record_name()),
                    export.encode(&origin.keyspace),
                );
            }
        }
        records
    }
}

/// Leaves out backends until each record that `encode` returns fits into the store, and all of them
/// together fit into `room_bytes`. Returns records without backends if even those are too large.
fn encode_to_fit(
    name: &NamespacedName,
    backends: &mut ServiceBackends<'_>,
    room_bytes: usize,
    encode: impl Fn(&ServiceBackends<'_>) -> Records,
) -> Records {
    let mut is_complete = true;
    loop {
        let mut records = encode(backends);
        let count = backends.address_count();
        let largest_bytes = largest_record_bytes(&records.records);
        let total_bytes = total_record_bytes(&records.records);

        // The size of a record is roughly proportional to its number of backends.
        let count_for_record = count * MAX_RECORD_BYTES / largest_bytes;
        let count_for_budget = count.saturating_mul(room_bytes) / total_bytes;
        let fitting_count = count_for_record.min(count_for_budget);
        if fitting_count >= count {
            let usage = Usage {
                used: largest_bytes,
                capacity: MAX_RECORD_BYTES,
            };
            if is_complete && usage.is_nearly_full() {
                records.problems.push(format!(
                    "the record of service {name} has reached 80 % of the limit of {MAX_RECORD_BYTES} bytes, \
                     above which backends are left out; split it into several services"
                ));
            }
            return records;
        }

        // Leaving out a few more backends than necessary saves further rounds.
        is_complete = false;
        backends.truncate(fitting_count - fitting_count / 64);
    }
}
