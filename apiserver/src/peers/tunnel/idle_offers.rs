//! The offers that have reached this replica and do not carry a stream yet.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{DuplexStream, duplex};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::wire::{self, Duplex, Stream};
use super::{OPEN_TIMEOUT, OfferName, Target, is_final, lock};

/// How long after an offer was used its replacement is expected, at this replica or at a sibling.
/// The peer needs three round trips for that.
pub(super) const REPLACEMENT_TIME: Duration = Duration::from_secs(3);

const PIPE_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct IdleOffers {
    by_name: Mutex<BTreeMap<OfferName, Offers>>,
    arrivals: Notify,
}

#[derive(Debug, Default)]
struct Offers {
    /// Oldest first.
    idle: Vec<IdleOffer>,
    last_used_at: Option<Instant>,
}

/// Takes one end of a pipe, which the offer's task then joins to the offer's connection.
type IdleOffer = oneshot::Sender<DuplexStream>;

impl IdleOffers {
    /// Keeps an offer available, and then carries its stream. Dropping the future ends both, so that a
    /// revocation also affects an offer that is in use.
    pub(super) async fn keep(&self, name: OfferName, mut connection: impl Duplex) {
        let (offer, taken) = oneshot::channel();
        lock(&self.by_name)
            .entry(name)
            .or_default()
            .idle
            .push(offer);
        self.arrivals.notify_waiters();

        tokio::select! {
            biased;
            Ok(pipe) = taken => wire::join(pipe, connection).await,
            _ = wire::keep_idle(&mut connection) => {}
        }
    }

    /// Uses up an offer to open a stream. The newest offer is tried first, because older ones may be
    /// from a replica that has vanished.
    ///
    /// # Errors
    /// As [`wire::open`]. It is [`io::ErrorKind::ResourceBusy`] if there is no offer, but a new one is
    /// expected.
    pub(super) async fn open(&self, target: &Target) -> io::Result<Stream> {
        // Offers that arrive during this call do not prolong it.
        let offer_count = self.count(&target.offer)?;

        let mut outcome = Err(io::ErrorKind::ResourceBusy.into());
        for _ in 0..offer_count {
            let Some(connection) = self.take_newest(&target.offer) else {
                break;
            };

            outcome = wire::open(connection, target, OPEN_TIMEOUT).await;
            if is_final(&outcome) {
                break;
            }
        }
        outcome
    }

    /// Waits until there is an offer, and takes its connection.
    pub(super) async fn take_next(&self, name: &OfferName) -> DuplexStream {
        loop {
            let arrival = self.arrivals.notified();
            if let Some(connection) = self.take_newest(name) {
                return connection;
            }
            arrival.await;
        }
    }

    /// Frees the entries of offers that have ended.
    pub(super) fn forget_closed(&self) {
        lock(&self.by_name).retain(|_, offers| {
            offers.idle.retain(|offer| !offer.is_closed());
            !offers.idle.is_empty() || offers.expects_replacement()
        });
    }

    /// Returns the number of offers, or an error if there are neither offers nor expected replacements.
    fn count(&self, name: &OfferName) -> io::Result<usize> {
        match lock(&self.by_name).get(name) {
            Some(offers) if !offers.idle.is_empty() || offers.expects_replacement() => {
                Ok(offers.idle.len())
            }
            _ => Err(io::Error::other(
                "the peer has not connected to this replica",
            )),
        }
    }

    fn take_newest(&self, name: &OfferName) -> Option<DuplexStream> {
        let mut by_name = lock(&self.by_name);
        let offers = by_name.get_mut(name)?;

        loop {
            let (near_end, far_end) = duplex(PIPE_BYTES);
            if offers.idle.pop()?.send(far_end).is_ok() {
                offers.last_used_at = Some(Instant::now());
                return Some(near_end);
            }
        }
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
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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

        tokio::spawn(async move { offers.keep(target().offer, near).await });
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
        assert!(lock(&offers.by_name).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn closed_and_silent_offers_are_skipped() {
        let offers = Arc::<IdleOffers>::default();
        let mut store = add_working_offer(&offers).await;
        let _silent = add_offer(&offers).await;
        drop(add_offer(&offers).await);

        let started = Instant::now();
        let mut stream = offers.open(&target()).await.unwrap();
        assert_eq!(
            started.elapsed(),
            OPEN_TIMEOUT,
            "the newer, silent offer comes first"
        );

        store.write_u8(7).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_denied_request_uses_up_only_one_offer() {
        let offers = Arc::<IdleOffers>::default();
        let _store = add_working_offer(&offers).await;
        let mut denying = add_offer(&offers).await;
        tokio::spawn(async move {
            wire::wait_for_request(&mut denying).await.unwrap();
            let denial = Err::<DuplexStream, _>(io::ErrorKind::PermissionDenied.into());
            wire::respond(denying, denial).await;
        });

        assert_eq!(error_kind(&offers).await, io::ErrorKind::PermissionDenied);
        offers.open(&target()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_gets_the_next_offer_and_loses_it_with_a_revocation() {
        let offers = Arc::<IdleOffers>::default();
        let name = target().offer;
        let (near, mut peer) = duplex(64);
        let mut keeping = Box::pin(offers.keep(name.clone(), near));

        let using = async {
            let mut connection = offers.take_next(&name).await;
            peer.write_u8(7).await.unwrap();
            assert_eq!(connection.read_u8().await.unwrap(), 7);
            connection
        };
        let mut connection = tokio::select! {
            biased;
            connection = using => connection,
            () = &mut keeping => panic!("the offer has ended"),
        };

        drop(keeping);
        assert_eq!(connection.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(peer.read(&mut [0]).await.unwrap(), 0);
    }
}
