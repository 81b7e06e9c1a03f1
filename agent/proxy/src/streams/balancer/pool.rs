//! The connections of one pod to one backend.

use std::error::Error as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::rt::Executor;
use hyper::{Request, Response, Version};
use socket2::SockRef;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{BackendTls, Replay};
use crate::sockets::Intercepted;
use crate::streams::mtls::Authenticator;
use crate::streams::transport::{Transport, plain, socket};
use crate::streams::{handshake, lock};

/// The windows of HTTP/2, for a stream and for a connection. Streams that stall cannot use up the second.
const WINDOWS: [u32; 2] = [128 << 10, (128 << 10) * MAX_STREAMS];
/// Further streams get another connection. Servers should allow so many (RFC 9113, section 6.5.2).
const MAX_STREAMS: u32 = 100;
/// Node.js and Apache close an idle connection of HTTP/1 after 5 s. A request that crosses their FIN fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// A connection ends if the backend takes no data for so long, for example because a new policy drops it. Linux would try for a
/// quarter of an hour. The value is that of gRPC (proposal A18).
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// How connections to a backend are opened.
#[derive(Clone)]
pub(in crate::streams) enum Dial {
    /// In the name of a pod.
    AsClient,
    /// Likewise, to a backend that needs mTLS.
    WithMtls(Arc<Authenticator>),
    AsGateway(Option<Arc<BackendTls>>),
}

/// Why a try has no response.
#[derive(Debug)]
pub(in crate::streams) enum Fault {
    /// The backend refuses the connection.
    Refused,
    /// Its TLS does not fit the policy.
    Handshake,
    /// It does not answer the SYN.
    Unanswered,
    /// It takes no more requests on a connection, and has not begun this one (RFC 9113, section 8.7).
    Unprocessed,
    /// Its connection has ended.
    Died,
    /// Its node no longer replies to probes.
    Unreachable,
    Timeout,
    /// Its response is no HTTP.
    Invalid,
    /// The backend or the client has cancelled this request.
    Reset(hyper::Error),
}

#[derive(Default)]
pub(super) struct Pool {
    /// Those without mTLS, and those with it. A rule for it can come and go at any time.
    connections: [Connections; 2],
    pub(super) unreachable: CancellationToken,
    /// Ends all connections.
    pub(super) lost: CancellationToken,
}

#[derive(Default)]
struct Connections {
    /// With the time of their last response. Its body may still be on its way.
    http1: Mutex<Vec<(http1::SendRequest<Replay>, Instant)>>,
    /// Locked while a connection is opened, so that a burst of requests needs only one.
    http2: tokio::sync::Mutex<Vec<(http2::SendRequest<Replay>, Stream)>>,
}

/// Each request on a connection of HTTP/2 holds a clone.
pub(super) type Stream = Arc<()>;

/// Runs the tasks of a connection. The first one drives it until it has ended or its node is lost. Those of requests end with it.
#[derive(Clone)]
struct UntilLost(Arc<Mutex<Option<CancellationToken>>>);

impl Fault {
    /// Whether another backend may get the request. One that a backend may have processed has to be idempotent.
    pub(in crate::streams) const fn is_safe_to_repeat(&self, is_idempotent: bool) -> bool {
        match self {
            Self::Refused | Self::Handshake | Self::Unanswered | Self::Unprocessed => true,
            Self::Died | Self::Unreachable | Self::Timeout => is_idempotent,
            Self::Invalid | Self::Reset(_) => false,
        }
    }

    fn of(error: hyper::Error) -> Self {
        match error
            .source()
            .and_then(|source| source.downcast_ref::<h2::Error>())
        {
            Some(cause)
                if cause.is_remote() && cause.reason() == Some(h2::Reason::REFUSED_STREAM) =>
            {
                Self::Unprocessed
            }
            Some(cause)
                if cause.is_remote()
                    && cause.is_go_away()
                    && cause.reason() == Some(h2::Reason::NO_ERROR) =>
            {
                Self::Unprocessed
            }
            Some(cause) if cause.is_reset() => Self::Reset(error),
            _ if error.is_user() => Self::Reset(error),
            _ if error.is_parse() => Self::Invalid,
            _ => Self::Died,
        }
    }
}

impl Pool {
    /// Sends a request in the version of the client. `stream` gets what has to live as long as the response.
    pub(super) async fn send(
        &self,
        to: (&Intercepted, &Dial),
        mut request: Request<Replay>,
        connect_timeout: Duration,
        stream: &mut Option<Stream>,
    ) -> Result<Response<Incoming>, Fault> {
        let is_http2 = request.version() == Version::HTTP_2;
        loop {
            let (sent, is_new) = if is_http2 {
                let (mut sender, count, is_new) = match self.connections(to.1).ready_http2() {
                    Some((sender, count)) => (sender, count, false),
                    None => Box::pin(self.in_time(connect_timeout, self.http2(to))).await?,
                };
                *stream = Some(count);
                (sender.try_send_request(request).await, is_new)
            } else {
                let idle = self.connections(to.1).idle_http1();
                let is_new = idle.is_none();
                let mut sender = match idle {
                    Some(sender) => sender,
                    None => Box::pin(self.in_time(connect_timeout, self.open_http1(to))).await?,
                };
                let sent = sender.try_send_request(request).await;
                lock(&self.connections(to.1).http1)
                    .extend(sent.is_ok().then(|| (sender, Instant::now())));
                (sent, is_new)
            };
            let mut error = match sent {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            request = match error.take_message() {
                // The connection had just ended.
                Some(unsent) if !is_new => unsent,
                Some(_) => return Err(Fault::Unprocessed),
                None => return Err(Fault::of(error.into_error())),
            };
        }
    }

    /// Opens a connection for another protocol than HTTP. A backend may leave its data unread for long.
    pub(super) async fn open(
        &self,
        to: (&Intercepted, &Dial),
        connect_timeout: Duration,
    ) -> Result<Transport, Fault> {
        let stream = self.in_time(connect_timeout, connect(to)).await?;
        SockRef::from(socket(&stream))
            .set_tcp_user_timeout(None)
            .map_err(|_| Fault::Refused)?;
        Ok(stream)
    }

    /// Closes connections after their open requests: all, or those of HTTP/1 that are idle for too long.
    pub(super) fn close(&self, now: Instant, all: bool) {
        for Connections { http1, http2 } in &self.connections {
            lock(http1).retain(|(_, since)| !all && now < *since + IDLE_TIMEOUT);
            if let Ok(mut connections) = http2.try_lock() {
                connections.retain(|(sender, _)| !all && !sender.is_closed());
            }
        }
    }

    fn connections(&self, dial: &Dial) -> &Connections {
        &self.connections[usize::from(matches!(dial, Dial::WithMtls(_)))]
    }

    async fn in_time<T>(
        &self,
        limit: Duration,
        opening: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let opened = self
            .unreachable
            .run_until_cancelled(timeout(limit, opening))
            .await;
        opened
            .and_then(Result::ok)
            .unwrap_or(Err(Fault::Unanswered))
    }

    async fn open_http1(
        &self,
        to: (&Intercepted, &Dial),
    ) -> Result<http1::SendRequest<Replay>, Fault> {
        let (sender, connection) = handshake::http1(connect(to).await?)
            .await
            .map_err(|_| Fault::Refused)?;
        UntilLost::new(&self.lost).execute(connection.with_upgrades());
        Ok(sender)
    }

    /// Returns a connection with room for a stream, and whether it is new.
    async fn http2(
        &self,
        to: (&Intercepted, &Dial),
    ) -> Result<(http2::SendRequest<Replay>, Stream, bool), Fault> {
        let mut all = self.connections(to.1).http2.lock().await;
        all.retain(|(sender, _)| !sender.is_closed());
        if let Some((sender, streams)) = with_room(&all) {
            return Ok((sender, streams, false));
        }
        let (sender, streams) = (self.open_http2(to).await?, Stream::default());
        all.push((sender.clone(), Arc::clone(&streams)));
        Ok((sender, streams, true))
    }

    async fn open_http2(
        &self,
        to: (&Intercepted, &Dial),
    ) -> Result<http2::SendRequest<Replay>, Fault> {
        let (sender, connection) =
            handshake::http2(connect(to).await?, UntilLost::new(&self.lost), WINDOWS)
                .await
                .map_err(|_| Fault::Refused)?;
        UntilLost::new(&self.lost).execute(connection);
        Ok(sender)
    }
}

fn with_room(
    all: &[(http2::SendRequest<Replay>, Stream)],
) -> Option<(http2::SendRequest<Replay>, Stream)> {
    all.iter()
        .find(|(sender, streams)| {
            Arc::strong_count(streams) <= MAX_STREAMS as usize && !sender.is_closed()
        })
        .cloned()
}

impl Connections {
    /// Does not wait.
    fn ready_http2(&self) -> Option<(http2::SendRequest<Replay>, Stream)> {
        with_room(&self.http2.try_lock().ok()?)
    }

    fn idle_http1(&self) -> Option<http1::SendRequest<Replay>> {
        let mut all = lock(&self.http1);
        let at = all.iter().rposition(|(sender, _)| sender.is_ready())?;
        Some(all.remove(at).0)
    }
}

async fn connect((packet, dial): (&Intercepted, &Dial)) -> Result<Transport, Fault> {
    let fault = |error: io::Error| match error.kind() {
        io::ErrorKind::TimedOut => Fault::Unanswered,
        io::ErrorKind::PermissionDenied => Fault::Handshake,
        _ => Fault::Refused,
    };
    let stream = match dial {
        Dial::AsClient => plain(packet.connect().await.map_err(fault)?),
        Dial::WithMtls(authenticator) => {
            Box::pin(authenticator.connect(packet))
                .await
                .map_err(fault)?
                .0
        }
        Dial::AsGateway(None) => plain(packet.connect_as_gateway().await.map_err(fault)?),
        Dial::AsGateway(Some(tls)) => tls
            .connect(packet.connect_as_gateway().await.map_err(fault)?)
            .await
            .map_err(|_| Fault::Handshake)?,
    };
    SockRef::from(socket(&stream))
        .set_tcp_user_timeout(Some(ACKNOWLEDGEMENT_TIMEOUT))
        .map_err(fault)?;
    Ok(stream)
}

impl UntilLost {
    fn new(lost: &CancellationToken) -> Self {
        // A token of its own, so that the connections of a pool share no lock.
        Self(Arc::new(Mutex::new(Some(lost.child_token()))))
    }
}

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for UntilLost {
    fn execute(&self, task: F) {
        // The requests get its error.
        match lock(&self.0).take() {
            Some(lost) => drop(tokio::spawn(lost.run_until_cancelled_owned(task))),
            None => drop(tokio::spawn(task)),
        }
    }
}
