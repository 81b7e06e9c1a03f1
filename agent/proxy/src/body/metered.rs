//! Counts the buffered part of a body against the memory quotas of its connection.
//!
//! hyper does not tell how much of a stream's flow control window is filled. There are two ways to
//! count the window nevertheless:
//!
//! - While memory is ample, a body reserves all that it could ever buffer, and is passed through.
//! - That would leave room for few idle streams, so further bodies are read ahead into a short queue.
//!   While the queue has room, the window is empty and only the chunks count. While the queue is
//!   full, the whole window counts too. If a quota has no room, the body fails.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::{BodyExt as _, Either};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::task::JoinHandle;

use super::BoxError;
use crate::quota::{Account, Reservation, Share, spawn_metered};
use crate::sync::lock;

/// The size at which the queue is full.
const QUEUE_BYTES: usize = 32 << 10;
/// The estimated memory that a frame needs besides its content.
const FRAME_OVERHEAD_BYTES: usize = 256;
/// The estimated maximum of data that has been read from a body, but has not been sent yet.
const UNSENT_BYTES: usize = 128 << 10;

/// A body from a client or a server.
pub(crate) type ReceivedBody = Either<Incoming, Either<Prepaid, ReadAhead>>;

/// A body that has reserved the memory for all its data in advance.
pub(crate) struct Prepaid {
    source: Incoming,
    account: Arc<Account>,
    memory: Arc<Reservation>,
}

/// A body that reserves memory as its data arrives.
pub(crate) struct ReadAhead {
    queue: Arc<Mutex<Queue>>,
    remaining_bytes: Option<u64>,
    /// The task that fills the queue, unless the whole body was available at once.
    producer: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Frame<Bytes>>,
    bytes: usize,
    source: SourceState,
    /// Wakes the consumer of an empty queue, or the producer of a full queue. One waker is enough,
    /// because a queue is never both, and every change takes the waker.
    waker: Option<Waker>,
}

/// What follows the frames in a [`Queue`].
#[derive(Default)]
enum SourceState {
    /// More frames may arrive.
    #[default]
    Open,
    Ended,
    /// The body has failed. The consumer takes the error, but the state remains, so that a
    /// truncated body never looks complete.
    Failed(Option<BoxError>),
}

/// Starts metering a body, of which hyper buffers up to `window_bytes` while it is not read.
pub(crate) fn metered(source: Incoming, share: &Share, window_bytes: u32) -> ReceivedBody {
    if source.is_end_stream() {
        return Either::Left(source);
    }

    let account = Arc::clone(&share.account);
    let window_bytes = window_bytes as usize;

    if share.has_ample_memory()
        && let Ok(memory) = account.reserve(unread_bytes(&source, window_bytes + UNSENT_BYTES))
    {
        return Either::Right(Either::Left(Prepaid {
            source,
            account,
            memory: Arc::new(memory),
        }));
    }
    Either::Right(Either::Right(ReadAhead::start(
        source,
        account,
        window_bytes,
    )))
}

/// Returns how many bytes a body can still deliver, up to `limit`.
fn unread_bytes(source: &Incoming, limit: usize) -> usize {
    source
        .size_hint()
        .upper()
        .and_then(|len| usize::try_from(len).ok())
        .map_or(limit, |len| len.min(limit))
}

/// Returns the error that resets a stream for lack of memory. gRPC clients report its reason as
/// `RESOURCE_EXHAUSTED`.
fn quota_error() -> BoxError {
    h2::Error::from(h2::Reason::ENHANCE_YOUR_CALM).into()
}

fn count_trailers(frame: &mut Frame<Bytes>, account: &Arc<Account>) -> Result<(), BoxError> {
    if let Some(trailers) = frame.trailers_mut() {
        account.count_headers(trailers).map_err(|_| quota_error())?;
    }
    Ok(())
}

impl Body for Prepaid {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(frame) = ready!(Pin::new(&mut self.source).poll_frame(context)) else {
            return Poll::Ready(None);
        };

        let mut frame = frame?.map_data(|data| self.memory.share_with(data));
        count_trailers(&mut frame, &self.account)?;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

impl ReadAhead {
    fn start(source: Incoming, account: Arc<Account>, window_bytes: usize) -> Self {
        let remaining_bytes = source.size_hint().exact();
        let queue = Arc::<Mutex<Queue>>::default();
        let producer_queue = Arc::clone(&queue);
        let mut producing = Box::pin(async move {
            let filled = fill(&producer_queue, source, &account, window_bytes).await;

            let mut queue = lock(&producer_queue);
            queue.source = match filled {
                Ok(()) => SourceState::Ended,
                Err(error) => SourceState::Failed(Some(error)),
            };
            queue.wake();
        });

        // Most small bodies arrive together with their headers, and need no task.
        let is_complete = producing.as_mut().now_or_never().is_some();
        let producer = (!is_complete).then(|| spawn_metered(producing));

        Self {
            queue,
            remaining_bytes,
            producer,
        }
    }
}

/// Moves the frames of `source` to the queue, until the body ends or a quota is exhausted.
async fn fill(
    queue: &Mutex<Queue>,
    mut source: Incoming,
    account: &Arc<Account>,
    window_bytes: usize,
) -> Result<(), BoxError> {
    while let Some(frame) = source.frame().await {
        let mut frame = frame?;
        count_trailers(&mut frame, account)?;
        let memory = account
            .reserve(frame_bytes(&frame))
            .map_err(|_| quota_error())?;
        let is_last = frame.is_trailers() || source.is_end_stream();

        lock(queue).push(frame.map_data(|data| memory.attach_to(data)), is_last);
        if is_last {
            break;
        }

        let is_full = lock(queue).is_full();
        if is_full {
            let _window_memory = account
                .reserve(unread_bytes(&source, window_bytes))
                .map_err(|_| quota_error())?;
            poll_fn(|context| lock(queue).poll_room(context)).await;
        }
    }
    Ok(())
}

fn frame_bytes(frame: &Frame<Bytes>) -> usize {
    FRAME_OVERHEAD_BYTES + frame.data_ref().map_or(0, Bytes::len)
}

impl Queue {
    const fn is_full(&self) -> bool {
        self.bytes >= QUEUE_BYTES
    }

    fn push(&mut self, frame: Frame<Bytes>, is_last: bool) {
        self.bytes += frame_bytes(&frame);
        self.frames.push_back(frame);
        if is_last {
            self.source = SourceState::Ended;
        }
        self.wake();
    }

    /// Polls an empty queue for the end of the body.
    fn poll_end(&mut self, context: &Context<'_>) -> Poll<Result<(), BoxError>> {
        match &mut self.source {
            SourceState::Open => {
                self.waker = Some(context.waker().clone());
                Poll::Pending
            }
            SourceState::Ended => Poll::Ready(Ok(())),
            SourceState::Failed(error) => {
                let error = error
                    .take()
                    .unwrap_or_else(|| "the body is incomplete".into());
                Poll::Ready(Err(error))
            }
        }
    }

    fn poll_room(&mut self, context: &Context<'_>) -> Poll<()> {
        if !self.is_full() {
            return Poll::Ready(());
        }
        self.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let body = self.get_mut();
        let mut queue = lock(&body.queue);

        let Some(frame) = queue.frames.pop_front() else {
            ready!(queue.poll_end(context))?;
            return Poll::Ready(None);
        };
        queue.bytes -= frame_bytes(&frame);
        queue.wake();

        if let Some(remaining_bytes) = &mut body.remaining_bytes
            && let Some(data) = frame.data_ref()
        {
            *remaining_bytes = remaining_bytes.saturating_sub(data.len() as u64);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        let queue = lock(&self.queue);
        matches!(queue.source, SourceState::Ended) && queue.frames.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if let Some(producer) = &self.producer {
            producer.abort();
        }
    }
}
