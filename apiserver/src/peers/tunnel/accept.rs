//! Handles the tunnel connections that arrive at this replica's store port: the offers of peers,
//! their requests for transit, and the requests of sibling replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use landbridge_kvstore_server::{AccessRules, TunnelConnection};
use landbridge_pki::user::User;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tracing::debug;

use super::transit::MAX_TRANSIT_CONNECTIONS;
use super::wire::{self, Duplex};
use super::{MAX_STREAMS, OfferName, Tunnels, lock};

/// The maximum number of offers from one peer, idle or in use. Each of its replicas has an idle offer,
/// and the offers of replaced replicas stay until their heartbeats time out.
const MAX_OFFERS: usize = MAX_STREAMS + 8;

/// Limits the number of connections for each key. Clones share their counts.
#[derive(Clone)]
pub(super) struct Permits<K> {
    limit: usize,
    semaphores: Arc<Mutex<BTreeMap<K, Arc<Semaphore>>>>,
}

impl<K: Clone + Ord> Permits<K> {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            semaphores: Arc::default(),
        }
    }

    pub(super) fn try_acquire(&self, key: &K) -> Option<OwnedSemaphorePermit> {
        let mut semaphores = lock(&self.semaphores);
        semaphores.retain(|_, semaphore| semaphore.available_permits() < self.limit);

        let semaphore = semaphores
            .entry(key.clone())
            .or_insert_with(|| Arc::new(Semaphore::new(self.limit)));
        Arc::clone(semaphore).try_acquire_owned().ok()
    }
}

impl Tunnels {
    /// Serves `connections` until the future is dropped. A connection ends as soon as `rules` no
    /// longer admit its client.
    ///
    /// # Errors
    /// If the store no longer hands over connections.
    pub(crate) async fn accept(
        self,
        mut connections: mpsc::Receiver<TunnelConnection>,
        rules: watch::Receiver<AccessRules>,
    ) -> anyhow::Result<()> {
        let offer_permits = Permits::new(MAX_OFFERS);
        let transit_permits = Permits::new(MAX_TRANSIT_CONNECTIONS);
        let mut tasks = JoinSet::new();

        loop {
            let connection = tokio::select! {
                connection = connections.recv() => connection.context("the store accepts no tunnels")?,
                Some(_) = tasks.join_next() => {
                    self.0.offers.forget_closed();
                    continue;
                }
            };

            let client = connection.client();
            let user = client
                .authorized_user(&rules.borrow())
                .and_then(|user| User::parse(&self.0.settings.cluster, user).ok());

            let mut rules = rules.clone();
            let revoked = async move {
                let _ = rules
                    .wait_for(|rules| client.authorized_user(rules).is_none())
                    .await;
            };
            let is_transit = connection.is_transit();
            let stream = connection.into_stream();

            match user {
                Some(User::Remote(peer)) if is_transit => {
                    let transit = self
                        .clone()
                        .serve_transit(peer, stream, transit_permits.clone());
                    tasks.spawn(run_until(transit, revoked));
                }
                Some(User::Remote(peer)) => {
                    let Some(permit) = offer_permits.try_acquire(&peer) else {
                        debug!(cluster = %peer, "closed a tunnel, because the peer has too many");
                        continue;
                    };

                    let name = OfferName {
                        cluster: peer,
                        reader: None,
                    };
                    let offer = self.clone().keep_offer(name, stream);
                    tasks.spawn(async move {
                        run_until(offer, revoked).await;
                        drop(permit);
                    });
                }
                Some(User::Admin) => {
                    tasks.spawn(run_until(self.clone().serve_sibling(stream), revoked));
                }
                _ => debug!("closed a tunnel from a client that is not a peer"),
            }
        }
    }

    /// Makes an offer available, and carries its stream, until its connection ends.
    pub(super) async fn keep_offer(self, name: OfferName, connection: impl Duplex) {
        self.0.offers.keep(name, connection).await;
    }

    /// Lets another replica of this cluster use the offers that this replica has. Requests are not
    /// passed on to further replicas, so they cannot loop.
    async fn serve_sibling(self, mut connection: impl Duplex) {
        match wire::wait_for_request(&mut connection).await {
            Ok(target) => wire::respond(connection, self.0.offers.open(&target).await).await,
            Err(error) => debug!(%error, "another replica has not asked for a stream"),
        }
    }
}

pub(super) async fn run_until(work: impl Future<Output = ()>, end: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = end => {}
    }
}
