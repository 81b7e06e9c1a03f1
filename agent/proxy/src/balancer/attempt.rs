//! An attempt to reach one backend, and how its outcome is reported to outlier detection.
//!
//! | traffic | success | stall |
//! |---|---|---|
//! | request | a response | a timeout; the client gives up; other backends answer while this one does not |
//! | connection | the first byte from the backend | the client has sent data, and gives up |
//! | UDP session | a reply | no reply within a second, unless the protocol is one-way |

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response};
use landbridge_agent_mesh::BalancedBackend;
use landbridge_bpf_maps::ConnectResult::{
    Accepted, Failed, Refused, Responded, Stalled, Unanswered,
};
use landbridge_proxy_contract::Intercepted;
use tokio::time::{Instant, sleep};

use super::caller::{Backend, BackendIdentity, Caller, SLOW_RESPONSE, State};
use super::pool::{Fault, Pool, PooledBody, Sending};
use crate::dialer::{DialError, Dialed, Dialer, Hop};
use crate::http_client::{Http2Status, StreamSlot};
use crate::mtls::is_rejection;
use crate::transport::{Tap, tapped};

/// The connect timeout for every backend attempt except the last.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The connect timeout for the last backend attempt. It is long enough for the kernel to send the
/// SYN three times.
const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting request checks whether its backend hangs.
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// One attempt to reach a backend. It counts as load on the backend until it is dropped.
pub(crate) struct Attempt {
    caller: Arc<Caller>,
    client: IpAddr,
    backend: BalancedBackend,
    identity: BackendIdentity,
    pool: Arc<Pool>,
    is_last: bool,
    stream_slot: Option<StreamSlot>,
    /// When the request was sent. It is set only while the request waits for its response.
    sent_at: Option<Instant>,
    /// Whether a connection to the backend is established for the request. A missing response
    /// counts as a backend stall only in that case.
    is_connected: AtomicBool,
    has_counted_stall: bool,
    is_waiting_for_certificate: bool,
}

/// What has become of the datagrams that a UDP session has sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DatagramResult {
    Replied,
    /// The backend has answered with an ICMP error.
    Refused,
    /// The backend has not replied to the datagrams in time.
    Silent,
}

/// Watches the bytes on a backend connection to tell outlier detection whether the connection
/// succeeded or stalled.
struct ConnectionObserver {
    attempt: Attempt,
    first_write: Option<Instant>,
    has_result: bool,
}

impl Attempt {
    pub(super) fn new(
        caller: Arc<Caller>,
        client: IpAddr,
        selected: BalancedBackend,
        backend: &Backend,
        is_last: bool,
    ) -> Self {
        Self {
            caller,
            client,
            backend: selected,
            identity: backend.identity.clone(),
            pool: Arc::clone(&backend.pool),
            is_last,
            stream_slot: None,
            sent_at: None,
            is_connected: AtomicBool::new(false),
            has_counted_stall: false,
            is_waiting_for_certificate: false,
        }
    }

    pub(crate) const fn backend(&self) -> BalancedBackend {
        self.backend
    }

    pub(crate) const fn identity(&self) -> &BackendIdentity {
        &self.identity
    }

    /// Whether the service allows no further attempt after this one.
    pub(crate) const fn is_last(&self) -> bool {
        self.is_last
    }

    /// Describes an egress TCP connection from `source` to the selected backend.
    pub(crate) const fn ends(&self, source: SocketAddr) -> Intercepted {
        Intercepted {
            client: source,
            server: self.backend.address,
            is_tcp: true,
            is_ingress: false,
            peer: self.backend.identity,
        }
    }

    /// Opens a backend connection for a protocol other than HTTP. The connection reports its
    /// success or failure to outlier detection, and is aborted if the backend's node is lost.
    pub(crate) async fn connect(mut self, dialer: &Dialer, hop: &Hop) -> Result<Dialed, DialError> {
        dialer.prepare(hop).await;

        let dialed = match self.pool.open(dialer, hop, self.connect_timeout()).await {
            Ok(dialed) => dialed,
            Err(error) => {
                let fault = Fault::Dial(error.clone());
                self.count_fault(&fault);
                if self.is_last {
                    self.count_failure(&fault);
                }
                return Err(error);
            }
        };

        let address = Some(self.backend.address);
        self.caller
            .state()
            .results
            .count(self.client, address, Accepted);

        let observer = ConnectionObserver {
            attempt: self,
            first_write: None,
            has_result: false,
        };
        Ok(Dialed {
            transport: tapped(dialed.transport, observer),
            peer: dialed.peer,
        })
    }

    /// Sends a request and waits for the head of the response.
    ///
    /// If the backend's node becomes unreachable and `can_retry` returns true, the wait ends early
    /// so that another backend can take the request. `on_http2` is called with the status of the
    /// HTTP/2 connection that carries the request.
    pub(crate) async fn send(
        &mut self,
        dialer: &Arc<Dialer>,
        hop: &Hop,
        request: Request<PooledBody>,
        can_retry: impl Fn() -> bool,
        on_http2: &(dyn Fn(&Arc<Http2Status>) + Sync),
    ) -> Result<Response<Incoming>, Fault> {
        // Record that the request is waiting for a TLS certificate, so that a timeout during this
        // wait does not count as a backend failure.
        self.is_waiting_for_certificate = true;
        dialer.prepare(hop).await;
        self.is_waiting_for_certificate = false;

        let sent_at = Instant::now();
        self.sent_at = Some(sent_at);
        self.caller
            .state()
            .begin_wait(self.backend.address, sent_at);

        let sending = Sending {
            dialer,
            hop,
            connect_timeout: self.connect_timeout(),
            is_connected: &self.is_connected,
            on_http2,
        };
        let should_fail_over = async {
            self.pool.unreachable.cancelled().await;
            can_retry()
        };

        // Report a hanging backend to outlier detection without waiting for the request to end,
        // because a client without a timeout would wait forever. This future never completes.
        let report_hang = async {
            while !self.has_counted_stall {
                sleep(HANG_CHECK_INTERVAL).await;

                let address = self.backend.address;
                let mut state = self.caller.state();
                let is_stalled = self.is_connected.load(Relaxed)
                    && state.is_hanging(address, Instant::now())
                    && state.is_silent_since(address, sent_at);
                if is_stalled {
                    count_stall(&mut state, self.client, address);
                    self.has_counted_stall = true;
                }
            }
            std::future::pending().await
        };

        let response = tokio::select! {
            biased;
            response = self.pool.send(&sending, request, &mut self.stream_slot) => response,
            true = should_fail_over => Err(Fault::Unreachable),
            never = report_hang => never,
        };

        // The proxy itself aborts connections to a lost node, so report the unreachable node
        // instead of the resulting connection error.
        match response {
            Err(Fault::Died | Fault::Reset(_)) if self.pool.lost.is_cancelled() => {
                Err(Fault::Unreachable)
            }
            response => response,
        }
    }

    /// Reports that the backend has responded. `is_error` marks a 5xx status or its gRPC equivalent.
    pub(crate) fn count_response(&mut self, is_error: bool) {
        let address = self.backend.address;
        let mut state = self.caller.state();
        state.note_response(address, self.sent_at.take());

        state.results.count(self.client, Some(address), Responded);
        if is_error {
            state.results.count_server_error(self.client, address);
        } else {
            state.results.count(self.client, Some(address), Accepted);
        }
    }

    /// Reports to outlier detection why this attempt got no response, such as a refused connection.
    pub(crate) fn count_fault(&mut self, fault: &Fault) {
        let address = self.backend.address;
        let mut state = self.caller.state();
        if let Some(sent_at) = self.sent_at.take() {
            state.abandon_wait(address, sent_at);
        }

        match fault {
            Fault::Dial(DialError::Refused | DialError::Handshake(_)) => {
                state.results.count(self.client, Some(address), Refused);
            }
            Fault::Dial(DialError::Unanswered) | Fault::Unreachable => {
                state.results.count(self.client, Some(address), Unanswered);
            }
            Fault::Timeout if self.is_waiting_for_certificate => {}
            Fault::Timeout if !self.has_counted_stall => self.count_silence(&mut state),
            Fault::Died | Fault::Invalid => state.results.count_server_error(self.client, address),
            Fault::Dial(DialError::NoCertificate(_) | DialError::Exhausted)
            | Fault::Timeout
            | Fault::Unprocessed
            | Fault::Reset(_) => {}
        }
    }

    /// Reports to outlier detection that a failed attempt is not retried, so the client sees the
    /// error.
    pub(crate) fn count_failure(&self, fault: &Fault) {
        // Do not report backend timeouts, which outlier detection has already counted, or HTTP/2
        // stream resets, which are deliberate cancellations.
        if self.is_waiting_for_certificate || !matches!(fault, Fault::Timeout | Fault::Reset(_)) {
            self.count_error_for_client();
        }
    }

    /// Reports to outlier detection that this attempt's error reached the client, because the
    /// attempt was not retried.
    pub(crate) fn count_error_for_client(&self) {
        let backend = Some(self.backend.address);
        self.caller
            .state()
            .results
            .count(self.client, backend, Failed);
    }

    /// Reports to outlier detection whether the backend answered, refused or ignored a UDP
    /// session's recent datagrams.
    pub(crate) fn count_datagrams(&self, result: DatagramResult) {
        let address = self.backend.address;
        let mut state = self.caller.state();

        match result {
            DatagramResult::Replied => {
                state.note_response(address, None);
                state.results.count(self.client, Some(address), Responded);
                state.results.count(self.client, Some(address), Accepted);
            }
            DatagramResult::Refused => {
                state.results.count(self.client, Some(address), Refused);
            }
            // A missing UDP reply is not always a backend failure, so leave that decision to the
            // agent. The agent knows whether the service ever replies, and whether a policy has
            // dropped the datagram.
            DatagramResult::Silent => state.results.count(self.client, Some(address), Unanswered),
        }
    }

    /// Reports that a request has ended without any response from the backend.
    fn count_silence(&self, state: &mut State) {
        let address = self.backend.address;

        if self.is_connected.load(Relaxed) {
            count_stall(state, self.client, address);
        } else {
            state.results.count(self.client, Some(address), Unanswered);
            state.results.count(self.client, Some(address), Failed);
        }
    }

    const fn connect_timeout(&self) -> Duration {
        if self.is_last {
            LAST_CONNECT_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        }
    }
}

/// Reports to outlier detection that a backend accepted a connection but did not respond. As in the
/// BPF datapath, this increments both the accepted and the stalled counter.
fn count_stall(state: &mut State, client: IpAddr, backend: SocketAddr) {
    state.results.count(client, Some(backend), Accepted);
    state.results.count(client, Some(backend), Stalled);
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let address = self.backend.address;
        let mut state = self.caller.state();

        // If the request is still waiting, its client has given up. Blame the backend only if
        // it has sent no response at all during a long wait.
        if let Some(sent_at) = self.sent_at {
            state.abandon_wait(address, sent_at);

            let has_stalled =
                sent_at.elapsed() >= SLOW_RESPONSE && state.is_silent_since(address, sent_at);
            if has_stalled && !self.has_counted_stall {
                self.count_silence(&mut state);
            }
        }

        if let Some(backend) = state.backends.get_mut(&address) {
            backend.open_attempts -= 1;
        }
    }
}

impl ConnectionObserver {
    /// Reports a stalled backend if the client closes or loses its connection after waiting at
    /// least [`SLOW_RESPONSE`] for a backend that has sent nothing.
    fn client_finished(&mut self) {
        let Some(first_write) = self.first_write else {
            return;
        };
        if self.has_result || first_write.elapsed() < SLOW_RESPONSE {
            return;
        }
        self.has_result = true;

        let Attempt {
            client, backend, ..
        } = self.attempt;
        let mut state = self.attempt.caller.state();
        if state.is_silent_since(backend.address, first_write) {
            state.results.count(client, Some(backend.address), Stalled);
        }
    }
}

impl Tap for ConnectionObserver {
    fn on_read(&mut self) {
        if std::mem::replace(&mut self.has_result, true) {
            return;
        }

        let Attempt {
            client, backend, ..
        } = self.attempt;
        let mut state = self.attempt.caller.state();
        state.note_response(backend.address, None);
        state
            .results
            .count(client, Some(backend.address), Responded);
    }

    fn on_read_error(&mut self, error: &std::io::Error) {
        if !self.has_result && is_rejection(error) {
            self.has_result = true;

            let fault = Fault::Dial(DialError::Refused);
            self.attempt.count_fault(&fault);
            self.attempt.count_failure(&fault);
        }
    }

    fn on_write(&mut self) {
        self.first_write.get_or_insert_with(Instant::now);
    }

    fn on_shutdown(&mut self) {
        self.client_finished();
    }
}

impl Drop for ConnectionObserver {
    fn drop(&mut self) {
        self.client_finished();
    }
}
