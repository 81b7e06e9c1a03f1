//! Provides the inputs of mTLS: the CAs of all clusters, and the identities on this node that need
//! a certificate.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_schema::{ClusterName, NamespacedName};

use super::Mesh;
use crate::records::set_record;
use crate::{ApplyError, TrustDomain};

/// The mTLS certificates that this node needs for its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedCertificates {
    /// The security identities that need a certificate, each with one local pod of that identity.
    pub pods: BTreeMap<u32, NamespacedName>,
    /// The signing CA in PEM format. It is empty until the cluster has published its CA.
    pub ca: String,
}

impl Mesh {
    /// Returns the mTLS certificates that the node needs for the most recently computed policy
    /// rules.
    pub fn wanted_certificates(&self) -> WantedCertificates {
        let rules = &self.caches.proxy_rules;
        let mut pods = BTreeMap::new();
        for (address, pod) in rules
            .pods
            .iter()
            .filter(|(_, pod)| rules.needs_certificate(pod))
        {
            // Each security identity's certificate is requested on behalf of one of its pods.
            // Prefer a pod that still has a store record, because the apiserver signs certificates
            // only for such pods.
            if let Some(endpoint) = self.observed.endpoints.get(address)
                && (self.records.pods.contains_key(&endpoint.pod)
                    || !pods.contains_key(&pod.identity))
            {
                pods.insert(pod.identity, endpoint.pod.clone());
            }
        }
        if pods.is_empty() {
            return WantedCertificates::default();
        }

        let trust_domain = self
            .policies
            .authentication
            .trust_domain(&self.local.cluster);
        WantedCertificates {
            pods,
            ca: trust_domain
                .and_then(|trust_domain| trust_domain.cas.first())
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// Returns the CAs that may sign pod certificates for each cluster, by cluster ID. Disconnected
    /// peers have no ID and are omitted.
    pub(super) fn trust_domains(&self) -> BTreeMap<u32, Arc<TrustDomain>> {
        let domains = self.clusters().filter_map(|(cluster, records)| {
            Some((
                records.id()?.get().into(),
                Arc::clone(self.policies.authentication.trust_domain(cluster)?),
            ))
        });
        domains.collect()
    }

    pub(super) fn apply_trust_bundle(
        &mut self,
        cluster: &ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let applied = set_record(key, value, |bundle| {
            self.policies.authentication.set_bundle(cluster, bundle);
        });
        self.note_policies();
        Ok(applied?)
    }

    pub(super) fn apply_authentication_rules(
        &mut self,
        peer: &ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let applied = set_record(key, value, |rules| {
            self.policies.authentication.set_rules(peer, rules);
        });
        self.note_policies();
        Ok(applied?)
    }
}
