//! Implements etcd's Watch service. Each gRPC stream carries many watches. A shared hub copies
//! matching changes to the stream's inbox, which buffers the events until they are sent.
//!
//! ```text
//! requests ────┐
//! permissions ─┼─► Session ── one at a time ─► responses
//! inbox ───────┘     └─ Watches ── unsynced ones read ─► the history of the store
//!   └─ Hub ◄─ changes as they are applied
//! ```
//!
//! Invariants:
//! - The connection polls the stream, and asks for the next response only when it can send it.
//!   There is no task per stream and no queue that could block a writer: a slow client fills its
//!   inbox, and then reads the remaining events from the history.
//! - A write costs time only for the streams with a matching watch.
//! - A session makes no other decision while it sends a response. So no event follows the
//!   cancellation of a watch, and a progress notification follows the events that it covers.
//! - Changed permissions take effect before the next response.

mod counters;
mod delivery;
mod deltas;
mod hub;
mod inbox;
mod watches;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, unfold};
use futures_util::{Stream, StreamExt};
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Request, Response, Status, Streaming};

use super::proto::etcdserverpb as pb;
use super::service::{Service, needs_leader};
use crate::access::Credentials;
use crate::access::{AccessError, Identity, PermissionChanges, Permissions};
use crate::watching_users::StreamRegistration;
pub use counters::WatchCounters;
use delivery::Delivery;
pub(crate) use hub::Hub;
use watches::{Output, Watches};

type Responses = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl pb::watch_server::Watch for Service {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let session = Box::new(Session::new(self.clone(), request));
        let responses = unfold(Some(session), |session| async {
            let mut session = session?;
            match session.next().await {
                Ok(response) => Some((Ok(response), Some(session))),
                Err(end) => Some((Err(end), None)),
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

/// The state of one gRPC watch stream, which can carry many watches.
struct Session {
    service: Service,
    credentials: Credentials,
    /// The client's identity when its latest watch was created. A watch continues after the auth
    /// token expires, but is canceled when the user loses the permission to read its keys.
    identity: Option<Identity>,
    /// The futures for infrequent events, such as client requests and the end of the stream. They
    /// are combined into one future so that frequent wake-ups do not poll them all.
    rare_events: FuturesUnordered<Pin<Box<dyn Future<Output = RareEvent> + Send>>>,
    permission_changes: PermissionChanges,
    watches: Watches,
    /// The batch of watch events that is currently being sent.
    delivery: Option<Delivery>,
    /// Watch responses without events, which are sent after the current batch of events. At most one
    /// response is queued per watch.
    messages: VecDeque<QueuedMessage>,
    progress_timer: Pin<Box<Sleep>>,
    _registration: Option<StreamRegistration>,
}

/// A queued watch response, whose header is filled in only when the response is sent.
struct QueuedMessage {
    /// The store revision to report in the header of the watch response.
    revision: i64,
    response: pb::WatchResponse,
}

enum RareEvent {
    /// The watch stream must end with this status.
    End(Status),
    PermissionsChanged(PermissionChanges),
    /// The client sent a request. The request stream is handed back for reading the next request.
    Request(Box<(pb::WatchRequest, Streaming<pb::WatchRequest>)>),
    /// The client has closed its side of the stream. Its watches keep running.
    NoMoreRequests,
}

enum Wakeup {
    Rare(RareEvent),
    /// A watch on this stream may have events or a progress notification ready to send.
    Due,
    /// New events have been buffered for the watches of this stream.
    Inbox,
    ProgressTimer,
}

impl Session {
    fn new(service: Service, request: Request<Streaming<pb::WatchRequest>>) -> Self {
        let progress_timer = Box::pin(sleep(jittered_progress_interval(&service)));
        let service_handle = service.clone();
        let needs_leader = needs_leader(request.metadata());
        let credentials = Credentials::of(request.extensions());
        let users = service.watch_hub().counters().users();
        let registration = users.register(credentials.user.clone());

        let rare_events =
            FuturesUnordered::<Pin<Box<dyn Future<Output = RareEvent> + Send>>>::new();
        rare_events.push(Box::pin(async move {
            RareEvent::End(service_handle.stream_end(needs_leader).await)
        }));
        rare_events.push(Box::pin(permissions_changed(service.permission_changes())));
        rare_events.push(Box::pin(next_request(request.into_inner())));

        Self {
            credentials,
            rare_events,
            identity: None,
            permission_changes: service.permission_changes(),
            watches: Watches::new(service.watch_hub().add_stream()),
            delivery: None,
            messages: VecDeque::new(),
            progress_timer,
            _registration: registration,
            service,
        }
    }

    /// Returns the next watch response, or the error that ends the stream. Until a response is
    /// ready, processes client requests, permission changes, store events and the progress timer.
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            // Check permissions before each response, so that no event is sent after a revocation.
            if self.permission_changes.have_changed() {
                self.cancel_forbidden();
            }
            if let Some(response) = self.next_ready() {
                return Ok(response);
            }

            match self.wait().await {
                Wakeup::Rare(event) => self.handle_rare_event(event)?,
                Wakeup::Due => {
                    let output = self.watches.step(self.service.engine());
                    if output.is_none() {
                        // Yield, so that a watch that reads a long history does not block other
                        // tasks.
                        tokio::task::yield_now().await;
                    }
                    self.enqueue(output);
                }
                Wakeup::Inbox => self.watches.take_inbox(),
                Wakeup::ProgressTimer => self.queue_progress_notifications(),
            }
        }
    }

    /// Handles a client request or a permission change, and starts waiting for the next event of
    /// the same kind. Returns an error if the watch stream has to end.
    fn handle_rare_event(&mut self, event: RareEvent) -> Result<(), Status> {
        match event {
            RareEvent::End(status) => return Err(status),
            RareEvent::PermissionsChanged(changes) => {
                self.rare_events
                    .push(Box::pin(permissions_changed(changes)));
                self.cancel_forbidden();
            }
            RareEvent::Request(request) => {
                let (request, requests) = *request;
                self.rare_events.push(Box::pin(next_request(requests)));
                self.handle(request);
            }
            RareEvent::NoMoreRequests => {}
        }
        Ok(())
    }

    /// Queues the periodic progress notifications for idle watches, and restarts their timer.
    fn queue_progress_notifications(&mut self) {
        let interval = jittered_progress_interval(&self.service);
        self.progress_timer
            .as_mut()
            .reset(Instant::now() + interval);

        let outputs = self.watches.notify_progress(self.service.engine());
        self.enqueue(outputs);
    }

    /// Cancels the watches whose keys the user may no longer read, and discards their unsent events.
    fn cancel_forbidden(&mut self) {
        let permissions = match &self.identity {
            Some(identity) => self.service.authorizer().permissions_by_name(identity),
            None => self.service.permissions(&self.credentials),
        };
        let cancellations = self
            .watches
            .cancel_forbidden(self.service.engine(), &permissions);

        if let Some(delivery) = &self.delivery
            && !self.watches.contains(delivery.watch_id)
        {
            self.delivery = None;
        }
        self.enqueue(cancellations);
    }

    /// Returns the next watch response that is ready to send. Events go before other responses.
    fn next_ready(&mut self) -> Option<pb::WatchResponse> {
        if let Some(delivery) = &mut self.delivery {
            let service = &self.service;
            let deltas = service.watch_hub().deltas();
            let part = delivery.next_part(service.settings().max_request_bytes, |record| {
                deltas.event(record, service.engine())
            });
            if let Some(part) = part {
                return Some(pb::WatchResponse {
                    header: Some(self.service.header(part.revision)),
                    watch_id: delivery.watch_id,
                    events: part.events,
                    fragment: part.fragment,
                    ..pb::WatchResponse::default()
                });
            }
            self.delivery = None;
        }

        let QueuedMessage { revision, response } = self.messages.pop_front()?;
        Some(pb::WatchResponse {
            header: Some(self.service.header(revision)),
            ..response
        })
    }

    async fn wait(&mut self) -> Wakeup {
        tokio::select! {
            biased;
            // This branch is never disabled, because `rare_events` always holds at least the future
            // that waits for the watch stream to end.
            Some(event) = self.rare_events.next() => Wakeup::Rare(event),
            () = std::future::ready(()), if self.watches.is_due() => Wakeup::Due,
            () = self.watches.hub_stream().woken() => Wakeup::Inbox,
            () = &mut self.progress_timer, if self.watches.want_progress() => Wakeup::ProgressTimer,
        }
    }

    /// Authenticates the client's credentials again, and returns its current permissions.
    fn identify(&mut self) -> Result<Arc<Permissions>, AccessError> {
        let identity = self.service.authorizer().identify(&self.credentials)?;
        let permissions = self.service.authorizer().permissions(&identity);
        self.identity = Some(identity);
        permissions
    }

    fn handle(&mut self, request: pb::WatchRequest) {
        use pb::watch_request::RequestUnion;
        let output = match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let permissions = self.identify();
                Some(
                    self.watches
                        .create(self.service.engine(), request, permissions),
                )
            }
            Some(RequestUnion::CancelRequest(request)) => {
                self.watches.cancel(self.service.engine(), request.watch_id)
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watches.request_progress(self.service.engine());
                None
            }
            None => None,
        };
        self.enqueue(output);
    }

    fn enqueue(&mut self, outputs: impl IntoIterator<Item = Output>) {
        for output in outputs {
            match output {
                Output::Events(delivery) => self.delivery = Some(delivery),
                Output::Message(revision, response) => {
                    self.messages
                        .push_back(QueuedMessage { revision, response });
                }
            }
        }
    }
}

async fn permissions_changed(mut changes: PermissionChanges) -> RareEvent {
    changes.changed().await;
    RareEvent::PermissionsChanged(changes)
}

async fn next_request(mut requests: Streaming<pb::WatchRequest>) -> RareEvent {
    match requests.message().await {
        Ok(Some(request)) => RareEvent::Request(Box::new((request, requests))),
        Ok(None) => RareEvent::NoMoreRequests,
        Err(error) => RareEvent::End(error),
    }
}

/// Returns the time until the next progress notifications: up to a tenth longer than configured, so that
/// streams do not all send at the same time.
fn jittered_progress_interval(service: &Service) -> std::time::Duration {
    service
        .settings()
        .progress_interval
        .mul_f64(1.0 + fastrand::f64() / 10.0)
}
