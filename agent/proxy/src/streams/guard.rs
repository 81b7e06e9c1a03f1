//! Ends an open connection when new rules could not be applied to it.

use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use super::lock;
use super::mtls::Peer;
use crate::rules::Rules;
use crate::sockets::Intercepted;

pub(super) struct Guard {
    rules: watch::Receiver<Arc<Rules>>,
    /// Set if only the rules of the server are checked. A first egress rule of the client would never apply.
    unchecked_client: Option<Intercepted>,
    link: Mutex<Option<Link>>,
}

/// The part of a connection that leads to the other pod.
pub(super) enum Link {
    Plain(Intercepted),
    Authenticated(Box<Peer>),
}

impl Guard {
    pub(super) fn new(rules: watch::Receiver<Arc<Rules>>, packet: Intercepted) -> Self {
        let is_unchecked = packet.is_ingress && !rules.borrow().has_client_rules(&packet);
        Self {
            rules,
            unchecked_client: is_unchecked.then_some(packet),
            link: Mutex::default(),
        }
    }

    /// Returns whether the link may be used. The rules may have changed while it was opened.
    pub(super) fn set_link(&self, link: Link) -> bool {
        *lock(&self.link) = Some(link);
        self.allows(&Arc::clone(&self.rules.borrow()))
    }

    /// Waits until the connection has to end.
    pub(super) async fn revoked(&self) {
        let mut changes = self.rules.clone();
        loop {
            let rules = Arc::clone(&changes.borrow_and_update());
            if !self.allows(&rules) {
                return;
            }
            // An idle connection must not keep a version of all rules.
            drop(rules);
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn allows(&self, rules: &Rules) -> bool {
        let is_secure = match &mut *lock(&self.link) {
            Some(Link::Plain(packet)) => !rules
                .for_open(packet, &[])
                .is_some_and(|access| access.is_authenticated),
            Some(Link::Authenticated(peer)) => peer.is_trusted(rules),
            None => true,
        };
        is_secure
            && !self
                .unchecked_client
                .is_some_and(|packet| rules.has_client_rules(&packet))
    }
}
