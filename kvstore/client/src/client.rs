//! [`KvClient`] and its methods for reading, writing and watching the keys of a store.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::{
    PbKeyValue, PbRangeResponse, PbResponseHeader, PbTxnOpResponse, PbTxnResponse,
};
use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use fastrand::Rng;
use landbridge_kvstore_schema::RecordSelection;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::{Connection, Connections};
use crate::error::ClientError;
use crate::extended_api::RangeRequest;
use crate::feed::{self, Feed};
use crate::fence::{Fence, guarded};
use crate::key_range::KeyRange;
use crate::key_value::{Creation, Header, KeyValue, Listing, Probe};
use crate::lease::{self, LeaseKeeper};
use crate::options::{ClientOptions, OptionsError};
use crate::page::{Listed, Page, PageLimit, Position};
use crate::request::{Effect, Requests, ResponseError};

/// The key that health probes read. Every user of a Landbridge store may read this key, and it does
/// not have to exist.
const PROBE_KEY: &str = "cilium/.heartbeat";
/// Maximum number of times a list restarts because its revision was compacted.
const MAX_LIST_RESTARTS: u32 = 3;
/// Maximum response size from a trusted store. A page or an event batch can contain many values of
/// up to 1.5 MiB each.
const MAX_MESSAGE_BYTES: usize = 1 << 30;
/// Maximum response size from an untrusted store, equal to the gRPC default. A message full of
/// empty events grows almost 100-fold when decoded.
const MAX_UNTRUSTED_MESSAGE_BYTES: usize = 4 << 20;

/// Client of one store. Clones share its connection.
///
/// It connects on the first request and reconnects automatically. If the future of a request is dropped, the
/// request may or may not be applied.
#[derive(Clone)]
pub struct KvClient {
    requests: Arc<Requests>,
    /// The distributed lock that this client must hold in order to write, or `None` if its writes
    /// are unconditional. See [`KvClient::fenced`].
    fence: Option<watch::Receiver<Option<Fence>>>,
}

impl fmt::Debug for KvClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvClient")
            .field("endpoints", &self.requests.connections.endpoints())
            .finish_non_exhaustive()
    }
}

impl KvClient {
    /// Creates a client without connecting. It tries its endpoints in random order.
    ///
    /// # Errors
    /// [`OptionsError`] if the options are invalid. TLS files are not read until the first request.
    pub fn new(options: ClientOptions) -> Result<Self, OptionsError> {
        Self::with_seed(options, fastrand::u64(..))
    }

    /// Like [`Self::new`], for a store that may be hostile: it refuses responses of more than 4 MiB.
    ///
    /// If a page of a listing exceeds that size, the client requests smaller pages. If a batch of
    /// watch events exceeds it, the client lists the watched keys again.
    ///
    /// # Errors
    /// [`OptionsError`] if the options are invalid.
    pub fn untrusted(options: ClientOptions) -> Result<Self, OptionsError> {
        Self::with_limit(options, MAX_UNTRUSTED_MESSAGE_BYTES, Rng::new())
    }

    /// Like [`Self::new`], with reproducible randomness for tests.
    ///
    /// # Errors
    /// [`OptionsError`] if the options are invalid.
    pub fn with_seed(options: ClientOptions, seed: u64) -> Result<Self, OptionsError> {
        Self::with_limit(options, MAX_MESSAGE_BYTES, Rng::with_seed(seed))
    }

    fn with_limit(
        options: ClientOptions,
        max_message_bytes: usize,
        rng: Rng,
    ) -> Result<Self, OptionsError> {
        options.check()?;
        let ClientOptions {
            endpoints,
            tls,
            request_timeout,
        } = options;
        let connections = Connections::new(endpoints, tls, max_message_bytes, rng);
        Ok(Self {
            requests: Arc::new(Requests::new(connections, request_timeout)),
            fence: None,
        })
    }

    /// Returns a client whose writes succeed only while it holds the distributed lock that `fence`
    /// currently names. Otherwise they fail with [`ClientError::LockLost`].
    ///
    /// The new client shares this client's connection. Leases and reads do not need the lock.
    #[must_use]
    pub fn fenced(&self, fence: watch::Receiver<Option<Fence>>) -> Self {
        Self {
            requests: Arc::clone(&self.requests),
            fence: Some(fence),
        }
    }

    /// Reads the current version of a key (linearizable). `None` if it does not exist.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn get(&self, key: &str) -> Result<Option<KeyValue>, ClientError> {
        let check = |response: PbRangeResponse| single_key_value(key, response.kvs);
        self.range(
            "get",
            key,
            key.as_bytes().to_vec(),
            GetOptions::new(),
            check,
        )
        .await
    }

    /// Reads all keys with `prefix` at one revision, in pages.
    ///
    /// # Errors
    /// [`ClientError`]; [`ClientError::RevisionGone`] if the store compacts faster than the pages can be
    /// read.
    pub async fn list(&self, prefix: &str) -> Result<Listing, ClientError> {
        let mut restarts = 0;
        loop {
            match self.list_once(prefix).await {
                Err(ClientError::RevisionGone { .. }) if restarts < MAX_LIST_RESTARTS => {
                    restarts += 1;
                }
                result => return result,
            }
        }
    }

    /// Makes one attempt to read all keys with `prefix`. Every page is read at the revision of the
    /// first page, so the result is a consistent snapshot.
    async fn list_once(&self, prefix: &str) -> Result<Listing, ClientError> {
        let range = KeyRange::of_prefix(prefix);
        let mut limit = PageLimit::default();
        let first_page = self
            .page(prefix, &range, None, Listed::Everything, &mut limit)
            .await?;
        let Header {
            cluster_id,
            revision,
        } = first_page.header;
        let mut key_values = first_page.key_values;
        let mut next_start = first_page.next;

        while let Some(start) = next_start {
            let page = self
                .page(
                    prefix,
                    &range,
                    Some(Position { start, revision }),
                    Listed::Everything,
                    &mut limit,
                )
                .await?;

            // If this page came from a different etcd cluster than the first page, their revisions
            // are unrelated, so the caller has to restart the listing.
            if page.header.cluster_id != cluster_id {
                let call = self.requests.unsent("list", prefix);
                let message = "the endpoint belongs to another cluster now".to_owned();
                return Err(ClientError::RevisionGone { call, message });
            }

            key_values.extend(page.key_values);
            next_start = page.next;
        }

        Ok(Listing {
            key_values,
            revision,
        })
    }

    /// Reads one page of a key listing. `position` gives the start key and revision, and is `None`
    /// for the first page. Retries with fewer keys while the response is too large. A timeout is
    /// returned as an error, but also lowers `limit` for a feed's next attempt.
    pub(crate) async fn page(
        &self,
        prefix: &str,
        range: &KeyRange,
        position: Option<Position>,
        listed: Listed<'_>,
        limit: &mut PageLimit,
    ) -> Result<Page, ClientError> {
        let mut request = listed.request(range, position);

        let started = Instant::now();
        let page = loop {
            request.limit = limit.keys();
            match self.request_page(prefix, range, &request).await {
                Err(ClientError::TooLarge { .. }) if limit.keys() > 1 => limit.decrease(),
                // On a slow link, a page of the same size would never arrive in time.
                Err(error @ ClientError::TimedOut { .. }) => {
                    limit.decrease();
                    return Err(error);
                }
                page => break page?,
            }
        };

        // Pages stop growing well before the timeout, because other requests queue behind them.
        // A small page is slow for another reason than its size, such as a busy store.
        if started.elapsed() < self.requests.timeout / 2 || page.is_small() {
            limit.increase();
        }
        self.requests.note_skipped(prefix, &page.skipped);
        Ok(page)
    }

    async fn request_page(
        &self,
        prefix: &str,
        range: &KeyRange,
        request: &RangeRequest,
    ) -> Result<Page, ClientError> {
        let send = |connection: Arc<Connection>| async move {
            let response = connection.extended.clone().range(request.clone()).await?;
            let page = Page::from_wire(range, &request.key, response.message)
                .map_err(ResponseError::Malformed)?;

            Ok(Page {
                is_selective: response.is_selective,
                ..page
            })
        };
        self.requests
            .call("list", prefix, Effect::Reads, send)
            .await
    }

    async fn range<T>(
        &self,
        operation: &'static str,
        key: &str,
        start: Vec<u8>,
        options: GetOptions,
        check: impl Fn(PbRangeResponse) -> Result<T, &'static str>,
    ) -> Result<T, ClientError> {
        let send = |connection: Arc<Connection>| {
            let mut kv = connection.kv.clone();
            let start = start.clone();
            let options = options.clone();
            let check = &check;
            async move {
                let response = kv.get(start, Some(options)).await?.0;
                check(response).map_err(ResponseError::Malformed)
            }
        };
        self.requests
            .call(operation, key, Effect::Reads, send)
            .await
    }

    /// Sets a key and returns the new revision. Without `lease`, detaches the key from its lease.
    ///
    /// # Errors
    /// [`ClientError`]; [`ClientError::LeaseNotFound`] if the lease does not exist.
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        lease: Option<i64>,
    ) -> Result<i64, ClientError> {
        let value = value.into();
        let options = PutOptions::new().with_lease(lease.unwrap_or(0));
        if self.fence.is_some() {
            let txn = Txn::new().and_then([TxnOp::put(key, value, Some(options))]);
            return self
                .txn("put", key, txn, |response| {
                    revision(response.header.as_ref())
                })
                .await;
        }

        let send = |connection: Arc<Connection>| {
            let mut kv = connection.kv.clone();
            let value = value.clone();
            let options = options.clone();
            async move { revision(kv.put(key, value, Some(options)).await?.0.header.as_ref()) }
        };
        self.requests.call("put", key, Effect::Writes, send).await
    }

    /// Sets a key if it does not exist.
    ///
    /// # Errors
    /// [`ClientError`]. If the error [`may be applied`](ClientError::may_be_applied), a retry can find the
    /// key that the first attempt created.
    pub async fn create(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        lease: Option<i64>,
    ) -> Result<Creation, ClientError> {
        let options = PutOptions::new().with_lease(lease.unwrap_or(0));
        let txn = Txn::new()
            .when([Compare::version(key, CompareOp::Equal, 0)])
            .and_then([TxnOp::put(key, value, Some(options))])
            .or_else([TxnOp::get(key, None)]);

        let parse_response = |response: PbTxnResponse| {
            if response.succeeded {
                return Ok(Creation::Created {
                    revision: revision(response.header.as_ref())?,
                });
            }

            // The key exists, so the transaction ran its `else` branch, which read the current value.
            let first_response = response
                .responses
                .into_iter()
                .next()
                .and_then(|op| op.response);
            let Some(PbTxnOpResponse::ResponseRange(range)) = first_response else {
                return Err(ResponseError::Malformed("the range response is missing"));
            };
            let existing = single_key_value(key, range.kvs).map_err(ResponseError::Malformed)?;
            existing
                .map(Creation::Exists)
                .ok_or(ResponseError::Malformed("the key exists, but is missing"))
        };
        self.txn("create", key, txn, parse_response).await
    }

    /// Sets a key if its mod revision is `expected_mod_revision`, and keeps its lease. Returns
    /// whether the key was set.
    ///
    /// An `expected_mod_revision` of 0 means that the key must not exist.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn replace(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        expected_mod_revision: i64,
    ) -> Result<bool, ClientError> {
        // Ask etcd to keep the key's lease (`ignore_lease`) only if the key is expected to exist,
        // because etcd rejects that option for a new key.
        let options = (expected_mod_revision > 0).then(|| PutOptions::new().with_ignore_lease());
        let txn = Txn::new()
            .when([Compare::mod_revision(
                key,
                CompareOp::Equal,
                expected_mod_revision,
            )])
            .and_then([TxnOp::put(key, value, options)]);
        self.txn("replace", key, txn, |response| Ok(response.succeeded))
            .await
    }

    /// Sets a key, unless a key with `prefix` was created or changed after `revision`. Returns the
    /// revision of the write, or `None` if nothing was written. Deletions are not noticed.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn put_if_unchanged(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        prefix: &str,
        revision: i64,
    ) -> Result<Option<i64>, ClientError> {
        let KeyRange { start, end } = KeyRange::of_prefix(prefix);
        let is_unchanged = Compare::mod_revision(start, CompareOp::Less, revision + 1);
        let txn = Txn::new()
            .when([is_unchanged.with_range(end)])
            .and_then([TxnOp::put(key, value, None)]);

        let parse_response = |response: PbTxnResponse| {
            let written = self::revision(response.header.as_ref())?;
            Ok(response.succeeded.then_some(written))
        };
        self.txn("put", key, txn, parse_response).await
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn delete(&self, key: &str) -> Result<bool, ClientError> {
        let deleted = self
            .delete_range("delete", key, key.as_bytes().to_vec(), DeleteOptions::new())
            .await?;
        Ok(deleted > 0)
    }

    /// Atomically deletes all keys with `prefix`. Returns the number of deleted keys.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<i64, ClientError> {
        let KeyRange { start, end } = KeyRange::of_prefix(prefix);
        self.delete_range(
            "delete prefix",
            prefix,
            start,
            DeleteOptions::new().with_range(end),
        )
        .await
    }

    /// Deletes the keys that `start` and `options` select, and returns how many were deleted.
    /// `operation` and `key` only describe the request in errors.
    async fn delete_range(
        &self,
        operation: &'static str,
        key: &str,
        start: Vec<u8>,
        options: DeleteOptions,
    ) -> Result<i64, ClientError> {
        // This client may write only while it holds a distributed lock. A plain delete request
        // cannot check the lock, so use a transaction.
        if self.fence.is_some() {
            let txn = Txn::new().and_then([TxnOp::delete(start, Some(options))]);
            let check =
                |response: PbTxnResponse| match response.responses.first().map(|op| &op.response) {
                    Some(Some(PbTxnOpResponse::ResponseDeleteRange(deleted))) => {
                        Ok(deleted.deleted)
                    }
                    _ => Err(ResponseError::Malformed(
                        "the deletion's response is missing",
                    )),
                };
            return self.txn(operation, key, txn, check).await;
        }

        let send = |connection: Arc<Connection>| {
            let mut kv = connection.kv.clone();
            let start = start.clone();
            let options = options.clone();
            async move { Ok(kv.delete(start, Some(options)).await?.deleted()) }
        };
        self.requests
            .call(operation, key, Effect::Writes, send)
            .await
    }

    /// Sends a transaction and converts the response with `parse_response`. If this client needs a
    /// distributed lock to write, the store first verifies that the client still holds it.
    pub(crate) async fn txn<T>(
        &self,
        operation: &'static str,
        key: &str,
        txn: Txn,
        parse_response: impl Fn(PbTxnResponse) -> Result<T, ResponseError>,
    ) -> Result<T, ClientError> {
        let fence = self.fence.as_ref().map(|fence| fence.borrow().clone());
        let txn = match &fence {
            None => txn,
            Some(Some(fence)) => fence.guard(txn),
            // The client needs a lock to write but holds none, so fail without sending anything.
            Some(None) => {
                return Err(ClientError::LockLost {
                    call: self.requests.unsent(operation, key),
                });
            }
        };

        let send = |connection: Arc<Connection>| {
            let mut kv = connection.kv.clone();
            let txn = txn.clone();
            let parse_response = &parse_response;
            let is_fenced = fence.is_some();
            async move {
                let response = kv.txn(txn).await?.0;
                parse_response(if is_fenced {
                    guarded(response)?
                } else {
                    response
                })
            }
        };
        self.requests
            .call(operation, key, Effect::Writes, send)
            .await
    }

    /// Sends a minimal linearizable read to check the store's health and measure the round trip.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn probe(&self) -> Result<Probe, ClientError> {
        let started = Instant::now();
        let check = |response: PbRangeResponse| {
            Header::from_wire(response.header.as_ref()).ok_or("it has no cluster ID")
        };
        let options = GetOptions::new().with_count_only();
        let key = PROBE_KEY.as_bytes().to_vec();
        let Header {
            cluster_id,
            revision,
        } = self.range("probe", PROBE_KEY, key, options, check).await?;
        Ok(Probe {
            revision,
            cluster_id,
            round_trip: started.elapsed(),
        })
    }

    /// Returns the endpoint URLs that the client connects to.
    pub fn endpoints(&self) -> Vec<String> {
        self.requests.connections.endpoints()
    }

    /// Replaces the endpoint URLs of this client and its clones. An open connection is kept. If it
    /// has failed or fails later, its watches move to the new endpoints at once.
    ///
    /// # Errors
    /// [`OptionsError`] if `endpoints` is empty or has an invalid URL. The old endpoints then stay.
    pub fn set_endpoints(&self, endpoints: &BTreeSet<String>) -> Result<(), OptionsError> {
        self.requests.connections.set_endpoints(endpoints)
    }

    /// Returns the client URLs of all members of the store.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn member_urls(&self) -> Result<BTreeSet<String>, ClientError> {
        let send = |connection: Arc<Connection>| async move {
            let list = connection.cluster.clone().member_list().await?;
            Ok(list
                .members()
                .iter()
                .flat_map(etcd_client::Member::client_urls)
                .cloned()
                .collect())
        };
        self.requests
            .call("list members", "", Effect::Reads, send)
            .await
    }

    /// Grants a lease, and renews it until the returned keeper is dropped.
    ///
    /// `ttl` is rounded up to seconds, and the store may grant more.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond in time, or refuses the request.
    pub async fn keep_lease(&self, ttl: Duration) -> Result<LeaseKeeper, ClientError> {
        lease::grant(self.requests.clone(), ttl).await
    }

    /// Lists the keys with `prefix` and watches them. Must be called within a Tokio runtime.
    pub fn feed(&self, prefix: &str) -> Feed {
        feed::start(
            self.clone(),
            prefix,
            feed::SILENCE,
            feed::UNLIMITED_KEYS,
            None,
        )
    }

    /// Like [`KvClient::feed`], but delivers only the optional records that the
    /// latest value of `selection` includes. [`FeedEvent::Selected`](crate::FeedEvent::Selected)
    /// says when a new value has taken effect.
    ///
    /// A store without support for selections, such as etcd, delivers all records.
    pub fn feed_with_selection(
        &self,
        prefix: &str,
        selection: watch::Receiver<Arc<RecordSelection>>,
    ) -> Feed {
        feed::start(
            self.clone(),
            prefix,
            feed::SILENCE,
            feed::UNLIMITED_KEYS,
            Some(selection),
        )
    }

    /// Lists and watches the keys with `prefix` in an untrusted store, with bounded memory use.
    ///
    /// The event stream ends with [`FeedEvent::TooManyKeys`](crate::FeedEvent::TooManyKeys) if
    /// there are more than `max_keys` keys, or if their total length exceeds `max_keys` times 256
    /// bytes.
    ///
    /// The watch requests a progress notification after being idle for `progress_interval`. A
    /// longer interval means fewer requests but slower detection of a stalled watch. It does not delay
    /// the detection of a broken connection.
    pub fn feed_with_limit(
        &self,
        prefix: &str,
        max_keys: usize,
        progress_interval: Duration,
    ) -> Feed {
        feed::start(self.clone(), prefix, progress_interval, max_keys, None)
    }

    /// Combines [`KvClient::feed_with_limit`] and [`KvClient::feed_with_selection`].
    pub fn feed_with_limit_and_selection(
        &self,
        prefix: &str,
        max_keys: usize,
        progress_interval: Duration,
        selection: watch::Receiver<Arc<RecordSelection>>,
    ) -> Feed {
        let selection = Some(selection);
        feed::start(self.clone(), prefix, progress_interval, max_keys, selection)
    }

    /// Lists and watches the keys with `prefix`, and sends
    /// [`FeedEvent::Progress`](crate::FeedEvent::Progress) after each `interval` without other
    /// events.
    ///
    /// Each progress event costs the store one request and one response.
    pub fn feed_with_progress(&self, prefix: &str, interval: Duration) -> Feed {
        feed::start(self.clone(), prefix, interval, feed::UNLIMITED_KEYS, None)
    }

    /// Returns how many keys the client has ignored in the store's responses because they are not
    /// valid UTF-8.
    pub fn skipped_keys(&self) -> u64 {
        self.requests.skipped_keys()
    }

    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }
}

/// Returns the store revision from the response header of a write.
pub(crate) fn revision(header: Option<&PbResponseHeader>) -> Result<i64, ResponseError> {
    Ok(Header::from_wire(header)
        .ok_or(ResponseError::Malformed("it has no cluster ID"))?
        .revision)
}

/// Extracts `key` from the response to a single-key read. Fails if the store returned another key.
fn single_key_value(
    key: &str,
    key_values: Vec<PbKeyValue>,
) -> Result<Option<KeyValue>, &'static str> {
    let Some(first) = key_values.into_iter().next() else {
        return Ok(None);
    };
    let key_value = KeyValue::from_wire(first)
        .ok()
        .filter(|read| read.key == key);
    key_value.map(Some).ok_or("it contains another key")
}
