//! A client's connection, and the steps of its life cycle that all protocols share.
//!
//! A connection stays authorized only as long as the policies say so. [`Connection::supervise`]
//! checks it again, with all its open requests, whenever the rules or an identity change.

mod standing;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use landbridge_proxy_contract::Intercepted;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::standing::Cutoff;
use self::standing::{Link, Standing};
use crate::access_log::AccessLog;
use crate::authorization::{Security, Traffic, authorize};
use crate::balancer::{Attempt, BackendIdentity, Directory, Service};
use crate::body::Revocation;
use crate::dialer::{DialError, DialMethod, Dialer, Hop, Network};
use crate::events::Recorder;
use crate::mtls::{Authenticator, HANDSHAKE_TIMEOUT, is_rejection};
use crate::quota::{Priority, Share, TlsMemory};
use crate::rules::{Access, Rules};
use crate::sockets::Origin;
use crate::sync::lock;
use crate::transport::{ProbeTrigger, Tap, Transport, tapped};

/// The state that all connections of the proxy share, such as the policy rules and the routes.
pub(crate) struct Context {
    pub(crate) rules: watch::Sender<Arc<Rules>>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) recorder: Recorder,
    pub(crate) access_log: Arc<AccessLog>,
    /// Cancelled when the proxy takes no more connections.
    pub(crate) draining: CancellationToken,
}

pub(crate) struct Connection {
    pub(crate) context: Arc<Context>,
    pub(crate) share: Share,
    /// The IP address and port of the client.
    pub(crate) client: SocketAddr,
    /// The address that the client originally connected to.
    pub(crate) destination: SocketAddr,
    /// Cancelled when the proxy starts to drain. It is a child of the proxy-wide token, so that
    /// connections do not contend for a lock.
    pub(crate) draining: CancellationToken,
    state: Mutex<State>,
    peer_changed: Notify,
    client_probe: Arc<ProbeTrigger>,
}

struct State {
    rules: watch::Receiver<Arc<Rules>>,
    standing: Standing,
    /// The security identity of the backend, if the proxy has selected one backend for the whole
    /// connection.
    backend_identity: Option<BackendIdentity>,
    /// The open requests and tunnels of the connection. Finished ones are removed when the list
    /// reaches its capacity.
    grants: Vec<Weak<Grant>>,
}

/// A backend that the proxy has selected.
#[derive(Clone)]
pub(crate) struct Selection {
    pub(crate) hop: Hop,
    pub(crate) identity: BackendIdentity,
}

/// The authorization of one open request or tunnel. Until it is dropped, it is checked again
/// whenever the policy rules or a security identity change.
pub(crate) struct Grant {
    pub(crate) traffic: Traffic,
    /// The backend that the proxy has selected, or `None` if the traffic goes to the server that
    /// the client has called.
    backend: Option<Selection>,
    pub(crate) revocation: Arc<Revocation>,
}

/// The inputs for [authorizing](Grant) a request or tunnel: the client and server, the traffic that
/// policies allow between them, and whether mTLS is used.
pub(crate) struct Rights {
    pub(crate) ends: Intercepted,
    pub(crate) access: Arc<Access>,
    pub(crate) security: Security,
}

/// Reports a connection as failed if the server rejects the client's certificate.
struct RejectionObserver {
    directory: Arc<Directory>,
    ends: Intercepted,
    has_result: bool,
}

impl Tap for RejectionObserver {
    fn on_read(&mut self) {
        self.has_result = true;
    }

    fn on_read_error(&mut self, error: &io::Error) {
        if !self.has_result && is_rejection(error) {
            self.has_result = true;
            self.directory
                .count_failed_connection(&self.ends, &DialError::Refused);
        }
    }
}

impl AsRef<Revocation> for Grant {
    fn as_ref(&self) -> &Revocation {
        &self.revocation
    }
}

impl Context {
    pub(crate) fn new(network: Box<dyn Network>) -> Self {
        let rules = watch::Sender::default();
        let recorder = Recorder::default();
        let authenticator = Authenticator::new(rules.subscribe(), recorder.clone());

        Self {
            rules,
            directory: Arc::default(),
            dialer: Arc::new(Dialer::new(network, authenticator, recorder.clone())),
            recorder,
            access_log: Arc::default(),
            draining: CancellationToken::new(),
        }
    }

    /// Replaces the policy rules. If they are a new version, open connections are woken up to be
    /// authorized again.
    pub(crate) fn set_rules(&self, rules: &Arc<Rules>) {
        self.rules.send_if_modified(|current| {
            let previous = std::mem::replace(current, Arc::clone(rules));
            !Arc::ptr_eq(&previous, rules)
        });
    }

    pub(crate) fn rules(&self) -> Arc<Rules> {
        Arc::clone(&self.rules.borrow())
    }

    /// Waits until the proxy may answer a SYN for a server on this node.
    ///
    /// # Errors
    /// `ConnectionRefused` if the connection needs mTLS and the handshake is bound to fail. The
    /// client's node then retries with another backend, which is no longer possible once the
    /// connection is open.
    pub(crate) async fn ready_to_accept(&self, ends: &Intercepted) -> io::Result<()> {
        if !ends.is_ingress || !self.rules().for_new(ends, &[]).requires_mtls {
            return Ok(());
        }

        let readiness = self.dialer.authenticator.ready(ends).await;
        readiness.map_err(|error| io::Error::new(io::ErrorKind::ConnectionRefused, error.reason))
    }
}

impl Connection {
    /// Creates the state of a newly accepted connection. `selectors` are the `toFQDNs` selectors
    /// that match a DNS name of the server.
    pub(crate) fn new(
        context: Arc<Context>,
        ends: Intercepted,
        selectors: Vec<u32>,
        share: Share,
    ) -> Self {
        let rules = context.rules.subscribe();
        let standing = Standing::new(&rules.borrow(), ends, selectors);

        Self {
            share,
            client: ends.client,
            destination: ends.server,
            draining: context.draining.child_token(),
            context,
            state: Mutex::new(State {
                rules,
                standing,
                backend_identity: None,
                grants: Vec::new(),
            }),
            peer_changed: Notify::new(),
            client_probe: Arc::default(),
        }
    }

    /// Returns the client and server addresses, with the current security identity of the peer.
    pub(crate) fn ends(&self) -> Intercepted {
        lock(&self.state).standing.ends()
    }

    /// Returns which traffic the current policy rules allow on this connection.
    pub(crate) fn access(&self) -> Arc<Access> {
        self.current_state().standing.access()
    }

    /// Updates the security identity of the peer that the local pod communicates with. The next
    /// request is authorized with the new identity.
    pub(crate) fn set_peer(&self, identity: u32) {
        let mut state = lock(&self.state);
        if state.standing.set_peer(identity) {
            state.review();
            self.peer_changed.notify_one();
        }
    }

    /// Prompts the client to send a packet, so that the proxy notices a changed security identity.
    /// The datapath tags each of the client's packets with the identity that policies check: the
    /// client's for ingress, and the server's for egress.
    pub(crate) fn probe_client(&self) {
        self.client_probe.fire();
    }

    /// Registers a request or tunnel to be checked again when the rules change, and returns what
    /// the rules allow now.
    ///
    /// Both happen under one lock, so that no change of the rules can fall in between.
    pub(crate) fn grant(
        &self,
        traffic: Traffic,
        backend: Option<Selection>,
    ) -> (Arc<Grant>, Rights) {
        let grant = Arc::new(Grant {
            traffic,
            backend,
            revocation: Arc::default(),
        });

        let mut state = self.current_state();
        if state.grants.len() == state.grants.capacity() {
            state.grants.retain(|grant| grant.strong_count() > 0);
        }
        state.grants.push(Arc::downgrade(&grant));

        let rights = state.rights_of(&grant);
        (grant, rights)
    }

    /// Registers an upgraded HTTP connection, such as a WebSocket, to be authorized again when the
    /// policy rules change. `request` is the request that asked for the upgrade.
    pub(crate) fn grant_upgrade(&self, request: &Grant) -> (Arc<Grant>, Rights) {
        let traffic = match &request.traffic {
            Traffic::Request(head) => Traffic::Upgraded(head.clone()),
            other => other.clone(),
        };
        self.grant(traffic, request.backend.clone())
    }

    /// Watches for policy and identity changes, and aborts the requests and tunnels that are no
    /// longer allowed. Returns only once the whole connection must be closed.
    pub(crate) async fn supervise(&self) -> Cutoff {
        let mut rule_changes = self.context.rules.subscribe();
        let mut backend_changes = self.context.directory.backend_relabellings();

        loop {
            if let Some(cutoff) = self.current_state().review_grants() {
                return cutoff;
            }

            // Ignore the results: the watch channels cannot close, because `Context` owns their
            // senders.
            tokio::select! {
                _ = rule_changes.changed() => {}
                _ = backend_changes.changed() => {}
                () = self.peer_changed.notified() => {}
            }
        }
    }

    /// Performs the mTLS handshake with the client, if the server is a pod on this node whose
    /// policy requires authentication.
    pub(crate) async fn accept_client(&self, client: Transport) -> io::Result<Transport> {
        let mut client = tapped(client, Arc::clone(&self.client_probe));

        if !self.ends().is_ingress {
            return Ok(client);
        }
        if !self.access().requires_mtls {
            self.set_link(Link::Plain)?;
            return Ok(client);
        }

        // Wait for the client's first data packet, from which the proxy learns the security
        // identity that the client's certificate must have. The identity from the SYN may be
        // outdated if the client's labels have just changed.
        let first_data = std::future::poll_fn(|context| client.poll_readable(context));
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, first_data).await;

        let ends = self.ends();
        let memory = TlsMemory::reserve(&self.share.account, Priority::NewClient)?;
        let handshake = self.context.dialer.authenticator.accept(&ends, client);
        let (client, peer) = Box::pin(handshake).await.map_err(DialError::from)?;

        self.set_link(Link::of(Some(peer)))?;
        Ok(memory.finish_handshake(client))
    }

    /// Returns how to connect to the server that the client has called.
    pub(crate) fn server_hop(&self) -> Hop {
        let ends = self.ends();
        let method = if !ends.is_ingress && self.access().requires_mtls {
            DialMethod::WithMtls
        } else {
            DialMethod::AsClient
        };
        self.hop(ends, method)
    }

    fn hop(&self, ends: Intercepted, method: DialMethod) -> Hop {
        Hop {
            ends,
            method,
            account: Arc::clone(&self.share.account),
        }
    }

    /// Connects to the server that the client has called, with mTLS if a policy requires it.
    /// `opened` is an existing TCP connection to that server, if the proxy opened one before it
    /// answered the client's SYN.
    pub(crate) async fn connect_server(
        &self,
        opened: Option<Transport>,
    ) -> Result<Transport, DialError> {
        let hop = self.server_hop();
        let dialer = &self.context.dialer;

        let dialed = match opened {
            Some(transport) => dialer.secure(&hop, transport).await,
            None => dialer.dial(&hop).await,
        };

        // For ingress, the server is a local pod, so neither mTLS nor outlier detection applies
        // to this side of the connection.
        if hop.ends.is_ingress {
            return Ok(dialed?.transport);
        }

        if let Err(error) = &dialed {
            self.context
                .directory
                .count_failed_connection(&hop.ends, error);
        }

        let dialed = dialed?;
        self.set_link(Link::of(dialed.peer))
            .map_err(|cutoff| DialError::Handshake(cutoff.to_string()))?;

        if hop.method.security() == Security::Plain {
            return Ok(dialed.transport);
        }

        // If the server rejects the client certificate, the error only appears on the first read
        // after the handshake. Observe that read, so that outlier detection learns of the failure.
        let observer = RejectionObserver {
            directory: Arc::clone(&self.context.directory),
            ends: hop.ends,
            has_result: false,
        };
        Ok(tapped(dialed.transport, observer))
    }

    /// Returns the addresses and the method for connecting to the backend that load balancing has
    /// selected in `attempt`. mTLS is used if the client's policies require it.
    pub(crate) fn selection(&self, service: &Service, attempt: &Attempt) -> Selection {
        let ends = attempt.ends(SocketAddr::new(service.source, self.client.port()));

        // Use mTLS here only when connecting on behalf of a pod. If a Gateway's connection to a
        // backend needs mTLS, the datapath redirects it back to the proxy, which adds mTLS then.
        let needs_mtls = service.method.origin() == Origin::Client
            && self.context.dialer.authenticator.is_required(&ends);
        let method = if needs_mtls {
            DialMethod::WithMtls
        } else {
            service.method.clone()
        };

        Selection {
            hop: self.hop(ends, method),
            identity: attempt.identity().clone(),
        }
    }

    /// Selects one backend for the whole connection and connects to it. If the backend refuses or
    /// does not answer, it tries others, as often as the service allows.
    pub(crate) async fn connect_backend(&self, service: &Service) -> io::Result<Transport> {
        let mut tried_backends = Vec::new();

        loop {
            let Some(attempt) = service.caller.select(self.client.ip(), &tried_backends) else {
                return Err(io::Error::other("the service has no backend"));
            };
            let selection = self.selection(service, &attempt);
            let is_last = attempt.is_last();
            tried_backends.push(attempt.backend());

            let dialed = match attempt.connect(&self.context.dialer, &selection.hop).await {
                Ok(dialed) => dialed,
                Err(error) if is_last => return Err(error.into()),
                Err(_) => continue,
            };

            // From now on, authorize a pod's connection as if the pod had connected directly to the
            // selected backend.
            if service.method.origin() == Origin::Client {
                let mut state = lock(&self.state);
                let standing = Standing::for_backend(&state.rules.borrow(), selection.hop.ends);
                state.standing = standing;
                state.backend_identity = Some(selection.identity);
                drop(state);

                self.set_link(Link::of(dialed.peer))?;
            }
            return Ok(dialed.transport);
        }
    }

    /// Records whether the connection to the other pod uses mTLS. Fails if the policy rules changed
    /// during the handshake and no longer allow the connection.
    fn set_link(&self, link: Link) -> Result<(), Cutoff> {
        let state = &mut *lock(&self.state);
        state.standing.set_link(link, &state.rules.borrow());
        state.standing.cutoff().map_or(Ok(()), Err)
    }

    /// Locks and returns the connection state. First reevaluates what the connection may do if the
    /// policy rules or the backend's security identity have changed.
    fn current_state(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);

        let backend_identity = state.backend_identity.as_ref().map(BackendIdentity::get);
        let is_relabelled =
            backend_identity.is_some_and(|identity| state.standing.set_peer(identity));
        if is_relabelled || state.rules.has_changed().unwrap_or_default() {
            state.review();
        }
        state
    }
}

impl State {
    fn review(&mut self) {
        let rules = Arc::clone(&self.rules.borrow_and_update());
        self.standing.review(&rules);
    }

    fn review_grants(&self) -> Option<Cutoff> {
        for grant in self.grants.iter().filter_map(Weak::upgrade) {
            let rights = self.rights_of(&grant);
            if authorize(&rights.access, rights.security, &grant.traffic).is_denied() {
                grant.revocation.revoke();
            }
        }
        self.standing.cutoff()
    }

    fn rights_of(&self, grant: &Grant) -> Rights {
        let Some(backend) = &grant.backend else {
            return Rights {
                ends: self.standing.ends(),
                access: self.standing.access(),
                security: self.standing.security(),
            };
        };

        let ends = Intercepted {
            peer: backend.identity.get(),
            ..backend.hop.ends
        };
        Rights {
            ends,
            access: Arc::new(self.rules.borrow().for_backend(&ends)),
            security: backend.hop.method.security(),
        }
    }
}
