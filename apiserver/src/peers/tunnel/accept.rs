//! Handles the tunnel connections that arrive at this replica's store port: the offers of peers,
//! and the requests of sibling replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use landbridge_kvstore_schema::ClusterName;
use landbridge_kvstore_server::{AccessRules, TunnelConnection};
use landbridge_pki::user::User;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tracing::debug;

use super::http2::{self, Duplex};
use super::{Tunnels, lock};

/// The maximum number of offers from one peer. Each of its replicas makes one, and the offers of
/// replaced replicas stay until their pings time out.
const MAX_OFFERS: usize = 8;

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
        let mut offer_permits: BTreeMap<ClusterName, Arc<Semaphore>> = BTreeMap::new();
        let mut tasks = JoinSet::new();

        loop {
            let connection = tokio::select! {
                connection = connections.recv() => connection.context("the store accepts no tunnels")?,
                Some(_) = tasks.join_next() => {
                    self.forget_closed_offers();
                    offer_permits.retain(|_, permits| permits.available_permits() < MAX_OFFERS);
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
            let stream = connection.into_stream();

            match user {
                Some(User::Remote(peer)) => {
                    let permits = offer_permits
                        .entry(peer.clone())
                        .or_insert_with(|| Arc::new(Semaphore::new(MAX_OFFERS)));
                    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
                        debug!(cluster = %peer, "closed a tunnel, because the peer has too many");
                        continue;
                    };

                    let offer = self.clone().keep_offer(peer, stream);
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

    /// Makes an offer of `peer` available for streams until its connection ends.
    async fn keep_offer(self, peer: ClusterName, connection: impl Duplex) {
        let Ok((opener, driver)) = http2::client(connection).await else {
            return;
        };

        lock(&self.0.offers).entry(peer).or_default().push(opener);
        driver.await;
    }

    fn forget_closed_offers(&self) {
        lock(&self.0.offers).retain(|_, offers| {
            offers.retain(|offer| !offer.is_closed());
            !offers.is_empty()
        });
    }

    /// Lets another replica of this cluster use the offers that this replica has. Requests are not
    /// passed on to further replicas, so they cannot loop.
    async fn serve_sibling(self, connection: impl Duplex) {
        let connect = move |target| {
            let tunnels = self.clone();
            async move { tunnels.open_offered(&target).await }
        };

        if let Err(error) = http2::serve(connection, connect).await {
            debug!(%error, "a tunnel from another replica has ended");
        }
    }
}

async fn run_until(work: impl Future<Output = ()>, end: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = end => {}
    }
}
