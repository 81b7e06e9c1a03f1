//! Remembers which quotas have refused connections or requests, so that the agent can report them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::ObjectName;
use landbridge_proxy_contract::quotas::{ExhaustedQuota, RefusedResource};

use super::{Owner, Resource};
use crate::sync::lock;

/// How long a quota is reported after its last refusal. This bridges the pauses between a client's
/// retries.
pub(super) const RETENTION: Duration = Duration::from_secs(15);

/// The time of the last refusal by each quota. Only the pods and namespaces of this node have
/// entries, which bounds the size of the map.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<ExhaustedQuota, Instant>>);

impl Refusals {
    /// Records that a connection or request for a pod in `namespace` was refused, because `owner`
    /// has used up its quota of `resource`.
    pub(super) fn record(&self, owner: &Owner, namespace: Option<&ObjectName>, resource: Resource) {
        let Some(namespace) = namespace else {
            return;
        };
        let resource = match resource {
            Resource::Connections => RefusedResource::Connections,
            Resource::Requests => RefusedResource::Requests,
            Resource::Memory => RefusedResource::Memory,
            Resource::RequestBytes | Resource::ResponseBytes => return,
        };
        let pod = match owner {
            Owner::Sender(pod, _) | Owner::Server(pod) => Some(*pod),
            Owner::SenderNamespace(_) | Owner::ServerNamespace(_) => None,
            // Do not report that a single client has used up its own quota at a server. Anyone on
            // the internet could cause that, and other clients are not affected.
            Owner::Client(..) => return,
        };

        let quota = ExhaustedQuota {
            namespace: namespace.clone(),
            pod,
            is_ingress: matches!(owner, Owner::Server(_) | Owner::ServerNamespace(_)),
            resource,
        };
        lock(&self.0).insert(quota, Instant::now());
    }

    /// Returns the quotas with a refusal in the last [`RETENTION`], and forgets all other quotas.
    pub(super) fn recent(&self, now: Instant) -> Vec<ExhaustedQuota> {
        let mut last_refusals = lock(&self.0);
        last_refusals.retain(|_, refused_at| now < *refused_at + RETENTION);
        last_refusals.keys().cloned().collect()
    }
}
