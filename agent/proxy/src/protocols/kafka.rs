//! Kafka without TLS.
//!
//! ```text
//! client ─► requests ─► request::check (pure) ─► broker
//!                          │ queue                 │
//! client ◄─────────── responses ◄──────────────────┘
//! ```
//!
//! - The client gets the responses in the order of its requests, also those of the proxy.
//! - A request is read completely before the broker gets any of it. Fetched records are streamed.

mod layouts;
mod message;
mod request;

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use landbridge_proxy_contract::Verdict;
use landbridge_proxy_contract::events::{Details, KafkaDetails, Outcome};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::message::Topic;
use self::request::{Checked, Header, Reply, TOPIC_AUTHORIZATION_FAILED};
use super::Side;
use crate::connection::Connection;
use crate::events::Pending;
use crate::quota::{Permit, Resource};
use crate::rules::Access;

/// Largest frame in memory: the default of `socket.request.max.bytes`.
const MAX_FRAME_BYTES: u32 = 100 << 20;
/// Longest wait for the rest of a frame.
const FRAME_TIMEOUT: Duration = Duration::from_mins(2);
/// Requests without a response. Beyond that, the client has to wait.
const MAX_OPEN: usize = 64;
/// Topics of a request with flows and counts. Denied ones come first.
const MAX_REPORTED: usize = 64;
const MAX_NAME_BYTES: usize = 255;
/// Sizes of a read: of the first one for a frame, and of further ones for records.
const FIRST_READ_BYTES: usize = 4 << 10;
const CHUNK_BYTES: usize = 256 << 10;

/// A request that waits for its turn to be answered.
struct Open {
    header: Header,
    /// The rules at its time.
    access: Arc<Access>,
    reply: Reply,
    topics: Vec<(Option<String>, Pending)>,
    _permit: Option<Permit>,
}

/// Reads frames, which begin with their length.
struct Frames<R> {
    reader: R,
    buffer: BytesMut,
}

pub(crate) async fn serve(connection: &Connection, client: Side, broker: Side) -> io::Result<()> {
    let (from_client, mut to_client) = tokio::io::split(client.transport);
    let (from_broker, mut to_broker) = tokio::io::split(broker.transport);
    let client_frames = Frames {
        reader: from_client,
        buffer: client.unread,
    };
    let broker_frames = Frames {
        reader: from_broker,
        buffer: broker.unread,
    };

    {
        let (queue, open) = mpsc::channel(MAX_OPEN);
        let requests = requests(connection, client_frames, &mut to_broker, queue);
        let mut responses =
            std::pin::pin!(responses(connection, broker_frames, &mut to_client, open));

        tokio::select! {
            ended = &mut responses => ended?,
            ended = requests => {
                ended?;
                timeout(FRAME_TIMEOUT, responses).await??;
            }
        }
    }

    tokio::try_join!(to_client.shutdown(), to_broker.shutdown()).map(drop)
}

async fn requests(
    connection: &Connection,
    mut frames: Frames<impl AsyncRead + Unpin>,
    mut broker: impl AsyncWrite + Unpin,
    queue: mpsc::Sender<Open>,
) -> io::Result<()> {
    while let Some(len) = frames.next_len().await? {
        let (message, permit) = frames.read(connection, Resource::RequestBytes, len).await?;
        let access = connection.access();
        let Some(checked) = request::check(&access, &message) else {
            let details = || Details::Unknown { is_tls: false };
            let recorder = &connection.context.recorder;
            recorder.begin_with(connection.ends(), Verdict::Denied, &access, None, details);
            return Err(io::ErrorKind::InvalidData.into());
        };
        let topics = begin(connection, &access, &checked);
        let Checked {
            header,
            forwarded,
            reply,
            ..
        } = checked;
        // The queue keeps the denied topics, so their memory stays counted.
        let is_kept = matches!(&reply, Reply::Corrected(denied, _) if denied.iter().any(|topics| !topics.is_empty()));
        let (kept, _sent) = if is_kept {
            (Some(permit), None)
        } else {
            (None, Some(permit))
        };
        let is_last = matches!(reply, Reply::Close);
        if queue
            .send(Open {
                header,
                access,
                reply,
                topics,
                _permit: kept,
            })
            .await
            .is_err()
        {
            break;
        }
        if !forwarded.is_empty() {
            write_frame(&mut broker, &forwarded).await?;
        }
        if is_last {
            break;
        }
    }
    Ok(())
}

async fn responses(
    connection: &Connection,
    mut frames: Frames<impl AsyncRead + Unpin>,
    mut client: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Open>,
) -> io::Result<()> {
    loop {
        let open = tokio::select! {
            biased;
            open = queue.recv() => open,
            // A request is in the queue before the broker gets it. So this is the end of the connection.
            ended = frames.fill(1) => return ended.map(drop),
        };
        let Some(Open {
            header,
            access,
            reply,
            topics,
            _permit,
        }) = open
        else {
            return Ok(());
        };
        let (mut answered, mut error_code) = (Vec::new(), 0);
        match reply {
            Reply::None | Reply::Close => {}
            Reply::Own(response, code) => {
                write_frame(&mut client, &[response]).await?;
                error_code = code;
            }
            Reply::Unchanged => {
                let len = frames.response_len(&header).await?;
                frames.copy(len, &mut client).await?;
            }
            Reply::Corrected(denied, delay) => {
                let len = frames.response_len(&header).await?;
                let (response, _permit) = frames
                    .read(connection, Resource::ResponseBytes, len)
                    .await?;
                let pieces;
                (pieces, answered) = header
                    .correct(&access, &denied, &response)
                    .ok_or(io::ErrorKind::InvalidData)?;
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                write_frame(&mut client, &pieces).await?;
            }
        }
        for (topic, pending) in topics {
            let is_same =
                |other: &&Topic| other.name.as_deref() == topic.as_deref().map(str::as_bytes);
            let error_code = match answered.iter().find(is_same) {
                _ if pending.verdict == Verdict::Denied && error_code == 0 => {
                    TOPIC_AUTHORIZATION_FAILED
                }
                found => found.map_or(error_code, |topic| topic.error_code),
            };
            connection.context.recorder.end(
                pending,
                Outcome::Kafka {
                    api: header.api,
                    topic,
                    error_code,
                },
            );
        }
    }
}

/// Reports a request, once for each of its topics.
fn begin(
    connection: &Connection,
    access: &Access,
    checked: &Checked<'_>,
) -> Vec<(Option<String>, Pending)> {
    let Header {
        api,
        version,
        correlation_id,
        ..
    } = checked.header;
    let is_refused = checked.forwarded.is_empty() && matches!(checked.reply, Reply::Close);
    let of = |is_allowed| {
        checked
            .verdicts
            .iter()
            .filter(move |(_, rule)| rule.is_some() == is_allowed)
    };
    let reported = of(false)
        .chain(of(true))
        .take(MAX_REPORTED)
        .map(|(topic, rule)| {
            let topic = topic.as_ref().map(|name| {
                String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]).into_owned()
            });
            let verdict = if is_refused {
                Verdict::Denied
            } else {
                access.verdict(rule.is_some() || api.is_always_allowed())
            };
            let details = || {
                Details::Kafka(KafkaDetails {
                    api,
                    version,
                    correlation_id,
                    topic: topic.clone(),
                })
            };
            let rule = rule
                .filter(|_| !is_refused)
                .map(|(list, rule)| (list, rule as _));
            let pending = connection.context.recorder.begin_with(
                connection.ends(),
                verdict,
                access,
                rule,
                details,
            );
            (topic, pending)
        });
    reported.collect()
}

async fn write_frame(writer: &mut (impl AsyncWrite + Unpin), pieces: &[Bytes]) -> io::Result<()> {
    let len = u32::try_from(pieces.iter().map(Bytes::len).sum::<usize>())
        .map_err(io::Error::other)?
        .to_be_bytes();
    let mut parts: Vec<_> = [&len[..]]
        .into_iter()
        .chain(pieces.iter().map(|piece| &piece[..]))
        .map(IoSlice::new)
        .collect();
    let mut rest = &mut parts[..];
    while !rest.is_empty() {
        let written = writer.write_vectored(rest).await?;
        IoSlice::advance_slices(&mut rest, written);
    }
    writer.flush().await
}

impl<R: AsyncRead + Unpin> Frames<R> {
    /// Waits until the buffer has a few bytes. Returns false at the end of the connection. It is safe to cancel.
    async fn fill(&mut self, len: usize) -> io::Result<bool> {
        while self.buffer.len() < len {
            self.buffer.reserve(FIRST_READ_BYTES);
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the length of the next frame, which stays in the buffer. `None` at the end of the connection.
    async fn next_len(&mut self) -> io::Result<Option<u32>> {
        Ok(self.fill(4).await?.then(|| (&self.buffer[..]).get_u32()))
    }

    /// Like [`Frames::next_len`], for a frame that has to be the response to a request.
    async fn response_len(&mut self, request: &Header) -> io::Result<u32> {
        if !self.fill(8).await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut start = &self.buffer[..];
        let (len, correlation_id) = (start.get_u32(), start.get_i32());
        if correlation_id == request.correlation_id {
            Ok(len)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    /// Reads a frame into memory, as soon as the quota has room. Returns it without its length.
    async fn read(
        &mut self,
        connection: &Connection,
        resource: Resource,
        len: u32,
    ) -> io::Result<(Bytes, Permit)> {
        if len > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!(
                "a frame has {len} bytes, but the limit is {MAX_FRAME_BYTES}"
            )));
        }
        let (permit, len) = (connection.share.take(resource, len).await?, len as usize);
        self.buffer.advance(4);
        let mut frame = Vec::with_capacity(len);
        frame.put(self.buffer.split_to(len.min(self.buffer.len())));
        let rest = async {
            while let missing @ 1.. = len - frame.len() {
                if self
                    .reader
                    .read_buf(&mut (&mut frame).limit(missing))
                    .await?
                    == 0
                {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
            }
            Ok(())
        };
        timeout(FRAME_TIMEOUT, rest).await??;
        Ok((frame.into(), permit))
    }

    /// Streams a frame, with its length.
    async fn copy(&mut self, len: u32, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut rest = 4 + len as usize;
        let mut chunk = Vec::with_capacity(rest.min(CHUNK_BYTES));
        chunk.put(self.buffer.split_to(rest.min(self.buffer.len())));
        loop {
            writer.write_all(&chunk).await?;
            rest -= chunk.len();
            chunk.clear();
            if rest == 0 {
                return writer.flush().await;
            }
            if self.reader.read_buf(&mut (&mut chunk).limit(rest)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
