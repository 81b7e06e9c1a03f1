//! Tracks which traffic the policies allow on an open connection, as the policies and the other
//! pod's security identity change. This module does no I/O.

use std::io;
use std::sync::Arc;

use landbridge_bpf_verdict::identity::cluster_of;
use landbridge_proxy_contract::Intercepted;

use crate::authorization::{Security, Traffic, authorize};
use crate::mtls::Peer;
use crate::rules::{Access, Rules};

pub(super) struct Standing {
    ends: Intercepted,
    /// The `toFQDNs` policy selectors that match one of the server's DNS names.
    selectors: Vec<u32>,
    access: Arc<Access>,
    /// Whether the connection to the other pod uses mTLS. `None` before the handshake, and if the
    /// proxy selects a backend per request.
    link: Option<Link>,
    /// Whether the client is a local pod that had no egress rules when it connected, so that the
    /// connection is checked only against the server's ingress rules.
    has_unchecked_client: bool,
    /// The interface index of the connection's local pod, used to detect that another pod has taken
    /// over its IP. `None` until the agent has told the proxy about the pod.
    pod_interface: Option<u32>,
    cutoff: Option<Cutoff>,
}

/// Whether the connection between the proxy and the other pod is plaintext or uses mTLS.
pub(super) enum Link {
    Plain,
    Authenticated {
        peer: Box<Peer>,
        /// The traffic that policies allowed for the security identity in the remote pod's
        /// certificate. It is recorded if that pod's identity changes, because the new identity is
        /// not authenticated and must not gain more access on this connection.
        proven_access: Option<Arc<Access>>,
    },
}

/// Why a connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cutoff {
    #[error("a policy now requires mTLS")]
    MtlsRequired,
    #[error("the CA of the peer is no longer trusted")]
    Distrusted,
    #[error("the peer has a new identity, whose permissions its certificate does not cover")]
    UnprovenIdentity,
    #[error("the client now has egress rules, which this connection would bypass")]
    ClientRules,
    #[error("the pod on this node was deleted")]
    PodDeleted,
}

impl From<Cutoff> for io::Error {
    fn from(cutoff: Cutoff) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, cutoff)
    }
}

impl Link {
    pub(super) fn of(peer: Option<Peer>) -> Self {
        match peer {
            Some(peer) => Self::Authenticated {
                peer: Box::new(peer),
                proven_access: None,
            },
            None => Self::Plain,
        }
    }
}

impl Standing {
    pub(super) fn new(rules: &Rules, ends: Intercepted, selectors: Vec<u32>) -> Self {
        let pods = rules.settings.pod_interfaces.as_ref();

        Self {
            ends,
            access: Arc::new(rules.for_new(&ends, &selectors)),
            selectors,
            link: None,
            has_unchecked_client: ends.is_ingress && !rules.has_client_rules(&ends),
            pod_interface: pods.and_then(|pods| pods.get(&ends.pod()).copied()),
            cutoff: None,
        }
    }

    /// Starts tracking which traffic the policies allow on a connection from the proxy to a service
    /// backend that the proxy has selected.
    pub(super) fn for_backend(rules: &Rules, ends: Intercepted) -> Self {
        Self {
            access: Arc::new(rules.for_backend(&ends)),
            ..Self::new(rules, ends, Vec::new())
        }
    }

    pub(super) const fn ends(&self) -> Intercepted {
        self.ends
    }

    /// Returns the traffic that policies allow on the connection. Nothing is allowed once the
    /// connection has to be closed.
    pub(super) fn access(&self) -> Arc<Access> {
        match self.cutoff {
            Some(_) => Arc::default(),
            None => Arc::clone(&self.access),
        }
    }

    pub(super) const fn security(&self) -> Security {
        match self.link {
            Some(Link::Authenticated { .. }) => Security::Mtls,
            Some(Link::Plain) | None => Security::Plain,
        }
    }

    pub(super) const fn cutoff(&self) -> Option<Cutoff> {
        self.cutoff
    }

    pub(super) fn set_link(&mut self, mut link: Link, rules: &Rules) {
        // If the remote pod's security identity changed during the TLS handshake, its certificate
        // proves only the old identity. Remember what policies allow for the old identity, because
        // the new one must not gain more access.
        if let Link::Authenticated {
            peer,
            proven_access,
        } = &mut link
            && peer.identity() != self.ends.peer
        {
            let proven_ends = Intercepted {
                peer: peer.identity(),
                ..self.ends
            };
            *proven_access = Some(Arc::new(rules.for_new(&proven_ends, &self.selectors)));
        }

        self.link = Some(link);
        self.check(rules);
    }

    /// Sets the security identity of the connection's remote end, and returns whether it has
    /// changed. If so, the caller must call [`Standing::review`] to re-evaluate the policies.
    pub(super) fn set_peer(&mut self, identity: u32) -> bool {
        if identity == self.ends.peer {
            return false;
        }

        if let Some(Link::Authenticated {
            peer,
            proven_access,
        }) = &mut self.link
        {
            if identity == peer.identity() {
                *proven_access = None;
            } else {
                proven_access.get_or_insert_with(|| Arc::clone(&self.access));
            }
        }
        self.ends.peer = identity;
        true
    }

    /// Re-evaluates the connection against the policy `rules`: which traffic is allowed, and
    /// whether the connection must be closed.
    pub(super) fn review(&mut self, rules: &Rules) {
        if let Some(access) = rules.for_open(&self.ends, &self.selectors) {
            self.access = Arc::new(access);
        }
        self.check(rules);
    }

    fn check(&mut self, rules: &Rules) {
        if self.cutoff.is_none() {
            self.cutoff = self.find_cutoff(rules);
        }
    }

    /// Whether the local pod of the connection was deleted, or replaced by a pod with the same IP.
    /// A replacement has another interface index, so the first known index is kept for comparison.
    fn detect_pod_deletion(&mut self, rules: &Rules) -> bool {
        let Some(pods) = &rules.settings.pod_interfaces else {
            return false;
        };

        let current_interface = pods.get(&self.ends.pod()).copied();
        self.pod_interface = self.pod_interface.or(current_interface);
        self.pod_interface != current_interface
    }

    /// Returns the reason why the connection must be closed under `rules`, or `None` if it may stay
    /// open.
    fn find_cutoff(&mut self, rules: &Rules) -> Option<Cutoff> {
        // The proxy has to close a deleted pod's connections itself, because the datapath no
        // longer delivers any packets for that pod, not even the peer's reset.
        if self.detect_pod_deletion(rules) {
            return Some(Cutoff::PodDeleted);
        }
        if self.has_unchecked_client && rules.has_client_rules(&self.ends) {
            return Some(Cutoff::ClientRules);
        }

        match self.link.as_mut()? {
            Link::Plain => {
                let decision = authorize(&self.access, Security::Plain, &Traffic::Connection);
                decision.is_denied().then_some(Cutoff::MtlsRequired)
            }
            Link::Authenticated { peer, .. } => {
                if peer.is_trusted(rules) {
                    self.check_changed_identity(rules)
                } else {
                    Some(Cutoff::Distrusted)
                }
            }
        }
    }

    /// Checks an mTLS connection whose peer now has a different identity than its certificate.
    /// Returns `None` if the connection may stay open.
    ///
    /// A label change should not break the connection. But the new identity is only a claim of the
    /// peer's node, so it must be in the same cluster as the certificate's identity and must not
    /// allow more.
    fn check_changed_identity(&mut self, rules: &Rules) -> Option<Cutoff> {
        let Some(Link::Authenticated {
            peer,
            proven_access: Some(proven_access),
        }) = &mut self.link
        else {
            return None;
        };

        let identity_bits = rules.settings.rules.identity_bits;
        let is_same_cluster =
            cluster_of(peer.identity(), identity_bits) == cluster_of(self.ends.peer, identity_bits);

        // The connection may stay open only if it has no more access than was recorded for the
        // identity in the remote pod's certificate. Update that record from the current policies
        // only if this keeps the connection open, because the old identity's rules disappear with
        // its last pod.
        let proven_ends = Intercepted {
            peer: peer.identity(),
            ..self.ends
        };
        let current_proven_access = rules.for_new(&proven_ends, &self.selectors);
        if current_proven_access.includes(&self.access) && !proven_access.includes(&self.access) {
            *proven_access = Arc::new(current_proven_access);
        }

        let is_proven = is_same_cluster && proven_access.includes(&self.access);
        (!is_proven).then_some(Cutoff::UnprovenIdentity)
    }
}
