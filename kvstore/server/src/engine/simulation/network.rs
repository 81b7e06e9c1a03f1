//! A network in memory. It delays data, blocks directions, and closes connections.
//!
//! ```text
//! Pipe ── write ─► Stream: data with its arrival time ─► read ── Pipe
//! ```
//!
//! Invariants:
//! - As with TCP, data that is sent during a partition arrives afterwards, in order, unless the connection
//!   closes before.
//! - Connections of a member without power neither continue nor close.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::platform::Connection;

/// Bytes that can be in transit in one direction of a connection.
const WINDOW: usize = 256 << 10;

/// The name of the member at a URL.
pub(super) fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.rsplit_once(':').map_or(rest, |(host, _)| host)
}

/// The network of a simulation. Cheap to clone.
#[derive(Clone)]
pub(super) struct Net(Arc<Mutex<State>>, Arc<Notify>);

struct State {
    rng: fastrand::Rng,
    /// Minimum latency.
    min_latency: Duration,
    /// Time that a connection takes for a byte.
    time_per_byte: Duration,
    listeners: BTreeMap<String, mpsc::UnboundedSender<Box<dyn Connection>>>,
    /// Blocked directions: sender and receiver.
    blocked: BTreeSet<(String, String)>,
    /// Members without power.
    powered_off: BTreeSet<String>,
    streams: Vec<Weak<Mutex<Stream>>>,
}

/// One direction of a connection.
struct Stream {
    from: String,
    to: String,
    chunks: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    end: End,
    wakers: Vec<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Open,
    /// The sender has closed it.
    Finished,
    /// Both ends get an error.
    Broken,
    /// No data passes, and neither end notices.
    Silent,
}

impl Stream {
    fn wake(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    fn wait(&mut self, waker: &Waker) {
        if !self.wakers.iter().any(|known| known.will_wake(waker)) {
            self.wakers.push(waker.clone());
        }
    }

    /// Moves the data that has arrived into `buffer`.
    fn take(&mut self, buffer: &mut ReadBuf<'_>) {
        let Some((at, mut chunk)) = self.chunks.pop_front() else {
            return;
        };
        let len = chunk.len().min(buffer.remaining());
        buffer.put_slice(&chunk.split_to(len));
        if !chunk.is_empty() {
            self.chunks.push_front((at, chunk));
        }
        self.bytes -= len;
        self.wake();
    }

    fn end(&mut self, end: End) {
        self.end = end;
        if end != End::Finished {
            self.chunks.clear();
        }
        self.wake();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Net {
    pub(super) fn new(seed: u64) -> Self {
        let state = State {
            rng: fastrand::Rng::with_seed(seed),
            min_latency: Duration::ZERO,
            time_per_byte: Duration::ZERO,
            listeners: BTreeMap::new(),
            blocked: BTreeSet::new(),
            powered_off: BTreeSet::new(),
            streams: Vec::new(),
        };
        Self(Arc::new(Mutex::new(state)), Arc::new(Notify::new()))
    }

    /// Latency of a write: usually short, sometimes long.
    fn latency(&self) -> Duration {
        let mut state = lock(&self.0);
        let max = if state.rng.u8(..100) == 0 {
            40_000
        } else {
            1_500
        };
        state.min_latency + Duration::from_micros(state.rng.u64(100..max))
    }

    /// Sets the minimum latency.
    pub(super) fn set_min_latency(&self, latency: Duration) {
        lock(&self.0).min_latency = latency;
    }

    /// Limits the bandwidth of each connection, in bytes per second.
    pub(super) fn set_bandwidth(&self, bandwidth: u32) {
        lock(&self.0).time_per_byte = Duration::from_secs(1) / bandwidth;
    }

    pub(super) fn listen(&self, name: &str) -> mpsc::UnboundedReceiver<Box<dyn Connection>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = lock(&self.0);
        state.powered_off.remove(name);
        state.listeners.insert(name.to_owned(), sender);
        drop(state);
        self.1.notify_waiters();
        receiver
    }

    pub(super) async fn dial(&self, from: &str, to: &str) -> io::Result<Pipe> {
        loop {
            sleep(self.latency()).await;
            let changed = self.1.notified();
            {
                let mut state = lock(&self.0);
                let pair = (from.to_owned(), to.to_owned());
                let back = (to.to_owned(), from.to_owned());
                let is_blocked = state.blocked.contains(&pair) || state.blocked.contains(&back);
                let off = &state.powered_off;
                if !is_blocked && !off.contains(to) && !off.contains(from) {
                    return self.connect(&mut state, pair, back);
                }
            }
            // The caller has a timeout.
            changed.await;
        }
    }

    fn connect(
        &self,
        state: &mut State,
        (from, to): (String, String),
        (back_from, back_to): (String, String),
    ) -> io::Result<Pipe> {
        let listener = state
            .listeners
            .get(&to)
            .filter(|listener| !listener.is_closed());
        let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?.clone();
        let stream = |from, to| {
            let chunks = VecDeque::new();
            let bytes = 0;
            let wakers = Vec::new();
            Arc::new(Mutex::new(Stream {
                from,
                to,
                chunks,
                bytes,
                end: End::Open,
                wakers,
            }))
        };
        let there = stream(from, to);
        let back = stream(back_from, back_to);
        state.streams.retain(|stream| stream.strong_count() > 0);
        state
            .streams
            .extend([Arc::downgrade(&there), Arc::downgrade(&back)]);
        let pipe = |read: &Arc<_>, write: &Arc<_>| Pipe {
            net: self.clone(),
            read: Arc::clone(read),
            write: Arc::clone(write),
            arrives: None,
        };
        let accepted = listener.send(Box::new(pipe(&there, &back)));
        // It was open a moment ago, and no other task has run since.
        accepted.expect("the listener is still open");
        Ok(pipe(&back, &there))
    }

    fn is_blocked(&self, from: &str, to: &str) -> bool {
        let state = lock(&self.0);
        !state.blocked.is_empty() && state.blocked.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Blocks data from `from` to `to`.
    pub(super) fn block(&self, from: &str, to: &str) {
        lock(&self.0)
            .blocked
            .insert((from.to_owned(), to.to_owned()));
    }

    /// Unblocks all directions.
    pub(super) fn heal(&self) {
        lock(&self.0).blocked.clear();
        for stream in self.streams(None) {
            lock(&stream).wake();
        }
        self.1.notify_waiters();
    }

    /// Ends a member. If only the process ends, its connections close. If the whole machine ends, other
    /// members do not notice.
    pub(super) fn remove(&self, name: &str, with_machine: bool) {
        {
            let mut state = lock(&self.0);
            state.listeners.remove(name);
            if with_machine {
                state.powered_off.insert(name.to_owned());
            }
        }
        for stream in self.streams(Some(name)) {
            lock(&stream).end(if with_machine {
                End::Silent
            } else {
                End::Broken
            });
        }
    }

    fn streams(&self, of: Option<&str>) -> Vec<Arc<Mutex<Stream>>> {
        let streams: Vec<_> = lock(&self.0)
            .streams
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        let wanted = |stream: &Arc<Mutex<Stream>>| {
            let stream = lock(stream);
            of.is_none_or(|name| stream.from == name || stream.to == name)
        };
        streams.into_iter().filter(wanted).collect()
    }
}

/// One end of a connection.
pub(super) struct Pipe {
    net: Net,
    read: Arc<Mutex<Stream>>,
    write: Arc<Mutex<Stream>>,
    arrives: Option<Pin<Box<Sleep>>>,
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let mut write = lock(&self.write);
        let is_blocked = self.net.is_blocked(&write.from, &write.to);
        if write.end == End::Open {
            write.end(End::Finished);
        }
        drop(write);
        let mut read = lock(&self.read);
        if read.end == End::Open {
            // During a partition the other end does not notice.
            read.end(if is_blocked { End::Silent } else { End::Broken });
        }
    }
}

impl Connection for Pipe {}

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let mut read = lock(&this.read);
            let stream = &mut *read;
            let is_silent =
                stream.end == End::Silent || this.net.is_blocked(&stream.from, &stream.to);
            let arrives = stream
                .chunks
                .front()
                .map(|(at, _)| *at)
                .filter(|_| !is_silent);
            match arrives {
                _ if stream.end == End::Broken => {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
                }
                None if stream.end == End::Finished && !is_silent => return Poll::Ready(Ok(())),
                Some(at) if at <= Instant::now() => {
                    stream.take(buffer);
                    return Poll::Ready(Ok(()));
                }
                _ => stream.wait(context.waker()),
            }
            drop(read);
            let Some(at) = arrives else {
                return Poll::Pending;
            };
            let arrives = this.arrives.insert(Box::pin(sleep_until(at)));
            if arrives.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let latency = self.net.latency();
        let time_per_byte = lock(&self.net.0).time_per_byte;
        let mut stream = lock(&self.write);
        match stream.end {
            End::Broken | End::Finished => {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            End::Open | End::Silent => {}
        }
        let room = WINDOW.saturating_sub(stream.bytes).min(bytes.len());
        if room == 0 && !bytes.is_empty() {
            stream.wait(context.waker());
            return Poll::Pending;
        }
        stream.bytes += room;
        if stream.end == End::Open {
            let earliest = stream
                .chunks
                .back()
                .map_or_else(Instant::now, |(at, _)| *at);
            let transmission = time_per_byte * u32::try_from(room).unwrap_or(u32::MAX);
            let at = (earliest + transmission).max(Instant::now() + latency);
            stream
                .chunks
                .push_back((at, Bytes::copy_from_slice(&bytes[..room])));
            stream.wake();
        }
        Poll::Ready(Ok(room))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut stream = lock(&self.write);
        if stream.end == End::Open {
            stream.end(End::Finished);
        }
        Poll::Ready(Ok(()))
    }
}
