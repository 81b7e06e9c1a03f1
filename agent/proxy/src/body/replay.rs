//! The body of a request, which a later attempt can send again.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};

use super::{BoxError, RequestBody};
use crate::quota::Reservation;
use crate::sync::lock;

/// A request cannot be retried once more than this many bytes of its body have been sent.
const MAX_BYTES: usize = 32 << 10;
/// A reserved ID for readers that only replay a fully buffered request body. Unlike other readers,
/// they stay valid when the request is retried.
const COPY: u32 = u32::MAX;

/// Streams a body, and keeps its first bytes for a retry.
pub(crate) struct Replay<B = RequestBody> {
    /// The recorded body that all attempts share, or `None` if the body is empty.
    shared: Option<Arc<Mutex<Recording<B>>>>,
    /// The sequence number of this reader. Each attempt to send the request reads the body with a
    /// higher number, and readers from earlier attempts get no more data.
    number: u32,
    /// The number of request body bytes that this reader has returned so far.
    position: usize,
    has_sent_trailers: bool,
}

struct Recording<B> {
    source: B,
    len: Option<u64>,
    /// The part of the request body read so far, or `None` if the body exceeded [`MAX_BYTES`] or
    /// failed. The data is copied, because a chunk may keep a much larger buffer alive.
    bytes: Option<Vec<u8>>,
    memory: Reservation,
    trailers: Option<HeaderMap>,
    has_ended: bool,
    reader: u32,
}

impl<B> Recording<B> {
    /// Whether a reader may still read the request body. A retry invalidates the readers of earlier
    /// attempts, except for copies that only replay a fully buffered body.
    const fn is_readable_by(&self, reader_number: u32) -> bool {
        reader_number == self.reader || reader_number == COPY
    }

    /// Buffers a chunk of the request body for retries. Discards the buffer instead if
    /// `total_bytes`, the body size so far, exceeds [`MAX_BYTES`] or the memory quota.
    fn append(&mut self, chunk: &[u8], total_bytes: usize) {
        if let Some(bytes) = &mut self.bytes
            && total_bytes <= MAX_BYTES
            && self.memory.grow_to(total_bytes).is_ok()
        {
            bytes.extend_from_slice(chunk);
        } else {
            self.bytes = None;
            self.memory.release();
        }
    }
}

impl<B: Body> Replay<B> {
    pub(crate) fn new(source: B, memory: Reservation) -> Self {
        let shared = (!source.is_end_stream()).then(|| {
            let len = source.size_hint().exact();
            Arc::new(Mutex::new(Recording {
                source,
                len,
                bytes: Some(Vec::new()),
                memory,
                trailers: None,
                has_ended: false,
                reader: 0,
            }))
        });
        Self {
            shared,
            number: 0,
            position: 0,
            has_sent_trailers: false,
        }
    }

    /// Whether all data read so far is still recorded, so that the request can be retried.
    pub(crate) fn can_repeat(&self) -> bool {
        self.shared
            .as_ref()
            .is_none_or(|shared| lock(shared).bytes.is_some())
    }

    /// Prepares the request body for a retry by stopping the current reader, which may be on
    /// another thread. Returns false, and stops nothing, if the body is no longer fully buffered.
    pub(crate) fn rewind(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| {
            let recording = &mut *lock(shared);
            recording.reader += u32::from(recording.bytes.is_some());
            recording.bytes.is_some()
        })
    }

    /// Returns an independent reader, if the whole body has been read and recorded.
    pub(crate) fn copy(&self) -> Option<Self> {
        let is_whole = |recording: &Recording<B>| {
            recording.bytes.is_some() && (recording.has_ended || recording.source.is_end_stream())
        };
        let copy = || Self {
            shared: self.shared.clone(),
            number: COPY,
            position: 0,
            has_sent_trailers: false,
        };
        self.shared
            .as_ref()
            .is_none_or(|shared| is_whole(&lock(shared)))
            .then(copy)
    }

    /// Returns a reader of the request body for the next attempt, and stops the current reader.
    /// Unless [`Replay::rewind`] has succeeded first, the new reader may miss data that was already
    /// sent.
    pub(crate) fn again(&self) -> Self {
        let number = self.shared.as_ref().map_or(0, |shared| {
            let recording = &mut *lock(shared);
            recording.reader += 1;
            recording.reader
        });
        Self {
            shared: self.shared.clone(),
            number,
            position: 0,
            has_sent_trailers: false,
        }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for Replay<B> {
    type Data = Bytes;
    type Error = BoxError;

    /// Returns the next frame of the request body: first the data that earlier attempts have
    /// buffered, then new data from the client, and finally the trailers.
    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self {
            shared: Some(shared),
            number,
            position,
            has_sent_trailers,
        } = self.get_mut()
        else {
            return Poll::Ready(None);
        };
        let recording = &mut *lock(shared);
        if !recording.is_readable_by(*number) {
            return Poll::Ready(Some(Err("a later attempt sends the request".into())));
        }

        let recorded = recording
            .bytes
            .as_ref()
            .and_then(|bytes| bytes.get(*position..));
        if let Some(recorded) = recorded.filter(|recorded| !recorded.is_empty()) {
            *position += recorded.len();
            return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(recorded)))));
        }

        while !recording.has_ended {
            match ready!(Pin::new(&mut recording.source).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        *position += data.len();
                        recording.append(&data, *position);
                        return Poll::Ready(Some(Ok(Frame::data(data))));
                    }
                    // A frame without data holds the trailers. Store them so that every attempt can send
                    // them.
                    Err(frame) => recording.trailers = frame.into_trailers().ok(),
                },
                Some(Err(error)) => {
                    // Discard the buffer, so that an incomplete body is never retried.
                    recording.bytes = None;
                    return Poll::Ready(Some(Err(error.into())));
                }
                None => recording.has_ended = true,
            }
        }

        if *has_sent_trailers {
            return Poll::Ready(None);
        }
        let trailers = recording.trailers.clone();
        *has_sent_trailers = trailers.is_some();
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| {
            let recording = lock(shared);
            let has_unsent_data = recording
                .bytes
                .as_ref()
                .is_some_and(|bytes| self.position < bytes.len());
            let has_unsent_trailers = recording.trailers.is_some() && !self.has_sent_trailers;

            recording.is_readable_by(self.number)
                && !has_unsent_data
                && !has_unsent_trailers
                && (recording.has_ended || recording.source.is_end_stream())
        })
    }

    fn size_hint(&self) -> SizeHint {
        let len = self
            .shared
            .as_ref()
            .map_or(Some(0), |shared| lock(shared).len);
        len.map_or_else(SizeHint::default, |len| {
            SizeHint::with_exact(len.saturating_sub(self.position as u64))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::{BodyExt as _, Full};

    use super::*;

    #[tokio::test]
    async fn a_later_attempt_gets_all_of_the_body_and_an_earlier_one_no_more() {
        let trailers = HeaderMap::from_iter([(hyper::header::ETAG, 7.into())]);
        let last = std::future::ready(Some(Ok::<_, Infallible>(trailers.clone())));
        let body = Replay::new(
            Box::pin(Full::new(Bytes::from("order")).with_trailers(last)),
            Reservation::default(),
        );
        let mut first = body.again();
        assert_eq!(
            first.frame().await.unwrap().unwrap().into_data().unwrap(),
            "order"
        );
        for _ in 0..2 {
            let all = body.again().collect().await.unwrap();
            assert_eq!(all.trailers(), Some(&trailers));
            assert_eq!(all.to_bytes(), "order");
        }
        assert!(!first.is_end_stream() && first.frame().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn a_large_body_can_be_repeated_only_until_it_is_read() {
        let body = Replay::new(
            Full::new(Bytes::from(vec![0; MAX_BYTES + 1])),
            Reservation::default(),
        );
        assert!(body.can_repeat());
        assert_eq!(
            body.again().collect().await.unwrap().to_bytes().len(),
            MAX_BYTES + 1
        );
        assert!(!body.can_repeat() && !body.rewind());
    }
}
