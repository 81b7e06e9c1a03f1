//! The bodies of HTTP requests and responses on their way through the proxy.

mod metered;
mod replay;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::{Body, Frame, SizeHint};
use hyper::{Request, StatusCode};
use tokio::sync::Notify;
use tokio::time::timeout;

pub(crate) use self::metered::{ReceivedBody, metered};
pub(crate) use self::replay::Replay;

/// How long a body waits for `100 Continue` from a server that ignores `Expect`. curl and Go wait
/// equally long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a client's request.
pub(crate) struct RequestBody {
    source: ReceivedBody,
    /// Completes when the server sends `100 Continue`, or after a timeout. The body is not read
    /// before then, because hyper sends `100 Continue` to the client on the first read.
    server_consent: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// A flag that is set once the whole request body has been read.
    has_ended: Option<Arc<AtomicBool>>,
}

/// A request extension that signals when the body of an `Expect: 100-continue` request may be
/// sent.
#[derive(Clone, Default)]
pub(crate) struct ContinueSignal(Arc<Notify>);

/// A signal that aborts a proxied request or tunnel when network policies no longer allow it.
#[derive(Debug, Default)]
pub(crate) struct Revocation {
    is_revoked: AtomicBool,
    /// Wakes the task that sends the request body. The response is polled by another task, which
    /// needs a separate waker.
    request_waker: AtomicWaker,
    response_waker: AtomicWaker,
}

/// A request body that fails as soon as the policies no longer allow its request.
pub(crate) struct Revocable<B> {
    body: B,
    revocation: Option<SharedRevocation>,
}

/// A shared handle to the signal that aborts a request after a policy change. The request body
/// holds a handle too, because an upload may outlast the response.
pub(crate) type SharedRevocation = Arc<dyn AsRef<Revocation> + Send + Sync>;

impl RequestBody {
    /// Wraps the body of a request. `has_ended` is set as soon as the whole body has been read.
    pub(crate) fn wrap(
        mut request: Request<ReceivedBody>,
        expects_continue: bool,
        has_ended: &Arc<AtomicBool>,
    ) -> Request<Self> {
        let is_empty = request.body().is_end_stream();
        has_ended.store(is_empty, Ordering::Relaxed);

        let mut server_consent: Option<Pin<Box<dyn Future<Output = ()> + Send>>> = None;
        if expects_continue && !is_empty {
            let signal = ContinueSignal::attach(&mut request);
            server_consent = Some(Box::pin(async move {
                let _ = timeout(CONTINUE_TIMEOUT, signal.0.notified()).await;
            }));
        }

        request.map(|source| Self {
            source,
            server_consent,
            has_ended: (!is_empty).then(|| Arc::clone(has_ended)),
        })
    }
}

impl ContinueSignal {
    fn attach<B>(request: &mut Request<B>) -> Self {
        let signal = Self::default();
        request.extensions_mut().insert(signal.clone());

        let callback_signal = signal.clone();
        hyper::ext::on_informational(request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                callback_signal.release_body();
            }
        });
        signal
    }

    pub(crate) fn release_body(&self) {
        self.0.notify_one();
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(consent) = &mut self.server_consent {
            ready!(consent.as_mut().poll(context));
            self.server_consent = None;
        }

        let frame = ready!(Pin::new(&mut self.source).poll_frame(context));
        let is_last = frame.is_none() || self.source.is_end_stream();
        if is_last && let Some(has_ended) = self.has_ended.take() {
            has_ended.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

impl Revocation {
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
        self.request_waker.wake();
        self.response_waker.wake();
    }

    /// Waits until the policies no longer allow the request. Only the task that handles the
    /// response may call this.
    pub(crate) async fn revoked(&self) {
        poll_fn(|context| match self.check_response(context) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        })
        .await;
    }

    /// Fails if the policies no longer allow the request. Otherwise registers the task that handles
    /// the response, to be woken if that happens later.
    pub(crate) fn check_response(&self, context: &Context<'_>) -> Result<(), BoxError> {
        self.check(&self.response_waker, context)
    }

    fn check(&self, waker: &AtomicWaker, context: &Context<'_>) -> Result<(), BoxError> {
        waker.register(context.waker());
        if self.is_revoked.load(Ordering::Acquire) {
            return Err("the policies no longer allow the request".into());
        }
        Ok(())
    }
}

impl<B> Revocable<B> {
    /// Wraps a request body so that a policy change can abort it. If `revocation` is `None`, the
    /// body is never aborted.
    pub(crate) const fn new(body: B, revocation: Option<SharedRevocation>) -> Self {
        Self { body, revocation }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for Revocable<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(owner) = &self.revocation {
            let revocation: &Revocation = (**owner).as_ref();
            revocation.check(&revocation.request_waker, context)?;
        }
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
