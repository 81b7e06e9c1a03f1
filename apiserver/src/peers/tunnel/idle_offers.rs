//! The offers that have reached this replica and do not carry a stream yet.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::wire::{self, Stream};
use super::{OfferName, Target, lock};

/// How long after an offer was used its replacement is expected, at this replica or at a sibling.
/// The peer needs three round trips for that.
pub(super) const REPLACEMENT_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct IdleOffers(Mutex<BTreeMap<OfferName, Offers>>);

#[derive(Debug, Default)]
struct Offers {
    /// Oldest first.
    idle: Vec<IdleOffer>,
    last_used_at: Option<Instant>,
}

/// Asks the task that keeps an offer alive to hand over its connection.
type IdleOffer = oneshot::Sender<oneshot::Sender<Stream>>;

impl IdleOffers {
    /// Keeps an offer available until it is used or its connection fails.
    pub(super) async fn keep(&self, name: OfferName, mut connection: Stream) {
        let (offer, request) = oneshot::channel();
        lock(&self.0).entry(name).or_default().idle.push(offer);

        tokio::select! {
            Ok(user) = request => drop(user.send(connection)),
            _ = wire::keep_idle(&mut connection) => {}
        }
    }

    /// Uses up an offer to open a stream. The newest offer is tried first, because older ones may be
    /// from a replica that has vanished.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if there is no offer, but a new one is expected.
    pub(super) async fn open(&self, target: &Target) -> io::Result<Stream> {
        // Offers that arrive during this call do not prolong it.
        let offer_count = self.count(&target.offer)?;

        let mut outcome = Err(io::ErrorKind::ResourceBusy.into());
        for _ in 0..offer_count {
            let Some(connection) = self.take_newest(&target.offer).await else {
                continue;
            };

            outcome = wire::open(connection, target).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Frees the entries of offers that have ended.
    pub(super) fn forget_closed(&self) {
        lock(&self.0).retain(|_, offers| {
            offers.idle.retain(|offer| !offer.is_closed());
            !offers.idle.is_empty() || offers.expects_replacement()
        });
    }

    /// Returns the number of offers, or an error if there are neither offers nor expected replacements.
    fn count(&self, name: &OfferName) -> io::Result<usize> {
        match lock(&self.0).get(name) {
            Some(offers) if !offers.idle.is_empty() || offers.expects_replacement() => {
                Ok(offers.idle.len())
            }
            _ => Err(io::Error::other(
                "the peer has not connected to this replica",
            )),
        }
    }

    async fn take_newest(&self, name: &OfferName) -> Option<Stream> {
        let offer = {
            let mut all_offers = lock(&self.0);
            let offers = all_offers.get_mut(name)?;
            let offer = offers.idle.pop()?;
            offers.last_used_at = Some(Instant::now());
            offer
        };

        let (user, connection) = oneshot::channel();
        offer.send(user).ok()?;
        connection.await.ok()
    }
}

impl Offers {
    fn expects_replacement(&self) -> bool {
        self.last_used_at
            .is_some_and(|used_at| used_at.elapsed() < REPLACEMENT_TIME)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use landbridge_kvstore_schema::ClusterName;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::task::yield_now;

    use super::super::Service;
    use super::*;

    fn target() -> Target {
        let offer = OfferName {
            cluster: ClusterName::new("lyon").unwrap(),
            reader: None,
        };
        Target {
            offer,
            service: Service::Store,
        }
    }

    /// Adds an offer, and returns the peer's end of its connection.
    async fn add_offer(offers: &Arc<IdleOffers>) -> DuplexStream {
        let (near, far) = duplex(64);
        let offers = Arc::clone(offers);

        tokio::spawn(async move { offers.keep(target().offer, Box::new(near)).await });
        yield_now().await;
        far
    }

    /// Adds an offer that leads to a store, and returns the store's end of the stream.
    async fn add_working_offer(offers: &Arc<IdleOffers>) -> DuplexStream {
        let mut connection = add_offer(offers).await;
        let (upstream, store) = duplex(64);

        tokio::spawn(async move {
            wire::wait_for_request(&mut connection).await.unwrap();
            wire::respond(connection, Ok(upstream)).await;
        });
        store
    }

    async fn error_kind(offers: &IdleOffers) -> io::ErrorKind {
        offers.open(&target()).await.err().unwrap().kind()
    }

    #[tokio::test(start_paused = true)]
    async fn a_used_offer_is_not_shared_and_its_replacement_is_expected_for_a_while() {
        let offers = Arc::<IdleOffers>::default();
        assert_eq!(error_kind(&offers).await, io::ErrorKind::Other);

        let _store = add_working_offer(&offers).await;
        let _stream = offers.open(&target()).await.unwrap();
        offers.forget_closed();
        assert_eq!(error_kind(&offers).await, io::ErrorKind::ResourceBusy);

        tokio::time::advance(REPLACEMENT_TIME).await;
        assert_eq!(error_kind(&offers).await, io::ErrorKind::Other);
        offers.forget_closed();
        assert!(lock(&offers.0).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn closed_and_silent_offers_are_skipped() {
        let offers = Arc::<IdleOffers>::default();
        let mut store = add_working_offer(&offers).await;
        let _silent = add_offer(&offers).await;
        drop(add_offer(&offers).await);

        let mut stream = offers.open(&target()).await.unwrap();
        store.write_u8(7).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
    }
}
