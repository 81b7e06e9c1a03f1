//! Carries byte streams over one connection, as HTTP/2 `CONNECT` requests (RFC 9113, section 8.5).

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::http2::{self as client, SendRequest};
use hyper::server::conn::http2 as server;
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use landbridge_kvstore_schema::ClusterName;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::sync::mpsc;

use super::{OfferName, Service, Target};

/// The maximum number of streams on one connection. A replica of a peer needs one for the store,
/// one for the flow relay, and a few for probes.
pub(super) const MAX_STREAMS: usize = 32;

/// The flow control window of a stream. The default of 64 KiB would allow only 1.3 MB/s at a
/// round-trip time of 50 ms.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The window of a connection, which limits the memory that its other end can fill. It leaves room
/// for the store while a reader of flows is stalled.
const CONNECTION_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;
const COPY_BUFFER_BYTES: usize = 64 << 10;

/// Pings detect dead connections, and keep their entries in NAT gateways alive.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Stream = TokioIo<Upgraded>;

/// A connection or a stream.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Duplex for T {}

/// The end of a connection that opens streams.
#[derive(Clone, Debug)]
pub(super) struct Opener(SendRequest<Empty<Bytes>>);

impl Opener {
    pub(super) async fn open(mut self, target: &Target) -> io::Result<Stream> {
        let request = Request::connect(target.authority()).body(Empty::new());
        let request = request.map_err(io::Error::other)?;

        let response = self
            .0
            .send_request(request)
            .await
            .map_err(io::Error::other)?;
        if !response.status().is_success() {
            let status = response.status();
            return Err(io::Error::other(format!(
                "the stream was refused: {status}"
            )));
        }

        let stream = upgrade::on(response).await.map_err(io::Error::other)?;
        Ok(TokioIo::new(stream))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Takes the client role on `connection`. The returned future drives the connection until it ends.
pub(super) async fn client<C: Duplex>(
    connection: C,
) -> io::Result<(Opener, impl Future<Output = ()> + Send + use<C>)> {
    let (sender, driver) = client::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(connection))
        .await
        .map_err(io::Error::other)?;

    // The users of the streams notice an error by themselves.
    Ok((Opener(sender), async move { drop(driver.await) }))
}

/// Takes the server role on `connection` until it ends. Each stream is joined to what `connect`
/// returns for its target.
pub(super) async fn serve<U, F>(
    connection: impl Duplex,
    connect: impl Fn(Target) -> F,
) -> io::Result<()>
where
    U: Duplex,
    F: Future<Output = io::Result<U>> + Send + 'static,
{
    let (accepted, mut new_streams) = mpsc::channel::<(OnUpgrade, U)>(MAX_STREAMS);
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        let upstream = Target::of(&request).map(&connect);
        let accepted = accepted.clone();

        async move {
            let status = match upstream {
                None => StatusCode::NOT_FOUND,
                Some(upstream) => match upstream.await {
                    Ok(upstream) => {
                        // If the queue is closed, then so is the connection.
                        let _ = accepted.send((upgrade::on(request), upstream)).await;
                        StatusCode::OK
                    }
                    Err(_) => StatusCode::BAD_GATEWAY,
                },
            };

            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        }
    });

    let mut serving = std::pin::pin!(
        server::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(u32::try_from(MAX_STREAMS).ok())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .serve_connection(TokioIo::new(connection), service)
    );

    let mut streams = FuturesUnordered::new();
    loop {
        tokio::select! {
            outcome = &mut serving => return outcome.map_err(io::Error::other),
            Some((stream, upstream)) = new_streams.recv(), if streams.len() < MAX_STREAMS => {
                streams.push(async move {
                    if let Ok(stream) = stream.await {
                        join(TokioIo::new(stream), upstream).await;
                    }
                });
            }
            Some(()) = streams.next() => {}
        }
    }
}

/// Copies bytes in both directions until both are closed, or one fails.
pub(super) async fn join(mut left: impl Duplex, mut right: impl Duplex) {
    // The ends of the TLS session inside report errors with more context.
    let _ =
        copy_bidirectional_with_sizes(&mut left, &mut right, COPY_BUFFER_BYTES, COPY_BUFFER_BYTES)
            .await;
}

impl Target {
    /// Encodes the target as `service.cluster:1` or `service.cluster.reader:1`. The port has no
    /// meaning, but `CONNECT` needs one.
    fn authority(&self) -> String {
        let service = match self.service {
            Service::Store => "store",
            Service::FlowRelay => "flows",
        };
        let OfferName { cluster, reader } = &self.offer;
        match reader {
            Some(reader) => format!("{service}.{cluster}.{reader}:1"),
            None => format!("{service}.{cluster}:1"),
        }
    }

    /// Returns the target of a request, or `None` if that is not a valid request for a stream.
    fn of<B>(request: &Request<B>) -> Option<Self> {
        if request.method() != Method::CONNECT {
            return None;
        }

        let mut labels = request.uri().host()?.splitn(3, '.');
        let service = match labels.next()? {
            "store" => Service::Store,
            "flows" => Service::FlowRelay,
            _ => return None,
        };
        let offer = OfferName {
            cluster: ClusterName::new(labels.next()?).ok()?,
            reader: labels.next().map(ClusterName::new).transpose().ok()?,
        };
        Some(Self { offer, service })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Returns the opening end of a connection whose other end has a store that echoes, and no
    /// flow relay.
    async fn connect_to_echo() -> Opener {
        let (near, far) = duplex(1 << 16);
        tokio::spawn(serve(far, |target: Target| async move {
            if target.service != Service::Store {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }

            let (upstream, echo) = duplex(1 << 16);
            let (mut reader, mut writer) = tokio::io::split(echo);
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
            Ok(upstream)
        }));

        let (opener, driver) = client(near).await.unwrap();
        tokio::spawn(driver);
        opener
    }

    fn target(service: Service) -> Target {
        let offer = OfferName {
            cluster: ClusterName::new("lyon").unwrap(),
            reader: None,
        };
        Target { offer, service }
    }

    #[tokio::test]
    async fn closed_streams_make_room_for_new_ones() {
        let opener = connect_to_echo().await;

        for _ in 0..4 * MAX_STREAMS {
            let mut stream = opener.clone().open(&target(Service::Store)).await.unwrap();
            stream.write_all(b"ping").await.unwrap();

            let mut reply = [0; 4];
            stream.read_exact(&mut reply).await.unwrap();
            assert_eq!(&reply, b"ping");
        }
    }

    #[tokio::test]
    async fn only_the_offered_services_can_be_reached() {
        let mut opener = connect_to_echo().await;
        assert!(
            opener
                .clone()
                .open(&target(Service::FlowRelay))
                .await
                .is_err()
        );

        for (method, uri) in [
            (Method::CONNECT, "127.0.0.1:22"),
            (Method::CONNECT, "ssh.lyon:22"),
            (Method::GET, "https://store.lyon/"),
        ] {
            let request = Request::builder().method(method).uri(uri);
            let response = opener.0.send_request(request.body(Empty::new()).unwrap());

            assert_eq!(
                response.await.unwrap().status(),
                StatusCode::NOT_FOUND,
                "{uri}"
            );
        }
    }
}
