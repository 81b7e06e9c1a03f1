//! Queries over UDP.
//!
//! Each pod has its own upstream socket, bound to the pod IP and to a random port that is rotated,
//! so answers for one pod cannot fill the receive queue of another pod. Each query gets a random
//! ID, and only the server that it was sent to can answer it (RFC 5452).

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::{Entry, RandomState};
use std::hash::BuildHasher as _;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::listeners::bind;
use socket2::Type;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::message::id;
use super::{Action, DnsProxy, Question, SERVER_TIMEOUT};
use crate::sockets::DatagramListener;

/// How long an upstream socket is used for new queries before it is replaced.
const SOCKET_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum number of pending queries per socket. At the limit, queries older than
/// [`SHORT_TIMEOUT`] are dropped to make room.
const MAX_PENDING: usize = 1024;
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DATAGRAM: usize = 1 << 16;

/// The socket that carries one pod's queries to its DNS servers.
struct Upstream {
    socket: UdpSocket,
    /// The time after which new queries use a new socket.
    retires_at: Instant,
    /// Unanswered queries, keyed by the message ID that was sent to the server.
    pending: RefCell<HashMap<[u8; 2], Pending>>,
}

struct Pending {
    packet: Intercepted,
    question: Question,
    /// The DNS message ID in the client's original query.
    id: [u8; 2],
    sent_at: Instant,
}

/// What the tasks of a listener share.
struct Shared {
    proxy: Rc<DnsProxy>,
    listener: DatagramListener,
    /// The receive buffer for answers. It is never borrowed across an `await`.
    buffer: RefCell<Vec<u8>>,
}

/// Forwards queries until `stop`, and then waits for their answers.
pub(crate) async fn serve(
    proxy: Rc<DnsProxy>,
    listener: DatagramListener,
    stop: CancellationToken,
) {
    let shared = Rc::new(Shared {
        proxy,
        listener,
        buffer: RefCell::new(vec![0; MAX_DATAGRAM]),
    });
    let mut upstreams = HashMap::<IpAddr, Rc<Upstream>>::new();
    let mut tasks = JoinSet::new();
    // Unpredictable message IDs come from hashing a counter with SipHash and a secret key.
    let secret = RandomState::new();
    let mut counter = 0_u64;
    let mut buffer = vec![0; MAX_DATAGRAM];
    let mut stopped = std::pin::pin!(stop.cancelled());

    loop {
        let received = tokio::select! {
            biased;
            () = &mut stopped => break,
            Some(_) = tasks.join_next() => {
                upstreams.retain(|_, upstream| Rc::strong_count(upstream) > 1);
                continue;
            }
            received = shared.listener.receive(&mut buffer) => received,
        };
        let Ok((len, packet)) = received else {
            continue;
        };

        let query = &mut buffer[..len];
        let sent = match shared.proxy.check_query(&packet, query) {
            Action::Ignore => continue,
            Action::Reply(reply) => shared.listener.reply(&packet, &reply),
            Action::Forward(question) => {
                let pod = packet.client.ip();
                let now = Instant::now();
                let upstream = match upstreams.get(&pod) {
                    Some(upstream) if now < upstream.retires_at => Ok(Rc::clone(upstream)),
                    _ => Upstream::open(pod, now).map(Rc::new).inspect(|upstream| {
                        tasks.spawn_local(Rc::clone(upstream).receive(Rc::clone(&shared)));
                        upstreams.insert(pod, Rc::clone(upstream));
                    }),
                };

                let random_id = || {
                    counter += 1;
                    let [first, second, ..] = secret.hash_one(counter).to_le_bytes();
                    [first, second]
                };
                let pending = Pending {
                    packet,
                    question,
                    id: [0; 2],
                    sent_at: now,
                };
                upstream
                    .and_then(|upstream| upstream.send(&shared.proxy, pending, query, random_id))
            }
        };
        if let Err(error) = sent {
            debug!(%error, client = %packet.client, "query dropped");
        }
    }

    tasks.join_all().await;
}

impl Upstream {
    fn open(pod: IpAddr, now: Instant) -> io::Result<Self> {
        let socket = UdpSocket::from_std(bind((pod, 0).into(), Type::DGRAM)?.into())?;
        Ok(Self {
            socket,
            retires_at: now + SOCKET_LIFETIME,
            pending: RefCell::default(),
        })
    }

    /// Sends a query to its server under an unused random ID, and records the query as pending.
    fn send(
        &self,
        proxy: &DnsProxy,
        mut query: Pending,
        message: &mut [u8],
        mut random_id: impl FnMut() -> [u8; 2],
    ) -> io::Result<()> {
        let mut pending = self.pending.borrow_mut();
        if pending.len() >= MAX_PENDING {
            pending.retain(|_, other| query.sent_at < other.sent_at + SHORT_TIMEOUT);
            proxy.count_open(pending.len().cast_signed() - MAX_PENDING.cast_signed());
        }
        if pending.len() >= MAX_PENDING {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }

        let entry = loop {
            if let Entry::Vacant(entry) = pending.entry(random_id()) {
                break entry;
            }
        };
        query.id = std::mem::replace(id(message).ok_or(io::ErrorKind::InvalidData)?, *entry.key());

        // `try_send_to` would fail until the runtime has seen that a new socket is writable.
        socket2::SockRef::from(&self.socket).send_to(message, &query.packet.server.into())?;
        entry.insert(query);
        proxy.count_open(1);
        Ok(())
    }

    /// Forwards answers to the pod until the last query that could use this socket has timed out.
    async fn receive(self: Rc<Self>, shared: Rc<Shared>) {
        let answers = async {
            while self.socket.readable().await.is_ok() {
                self.pass_answer(&shared);
                tokio::task::consume_budget().await;
            }
        };
        let _ = timeout_at(self.retires_at + SERVER_TIMEOUT, answers).await;
        shared
            .proxy
            .count_open(-self.pending.take().len().cast_signed());
    }

    fn pass_answer(
        &self,
        Shared {
            proxy,
            listener,
            buffer,
        }: &Shared,
    ) -> Option<()> {
        let mut buffer = buffer.borrow_mut();
        let mut pending = self.pending.borrow_mut();
        let (len, server) = self.socket.try_recv_from(&mut buffer).ok()?;
        let answer = &mut buffer[..len];

        let key = *id(answer)?;
        let query = pending
            .get(&key)
            .filter(|query| query.packet.server == server)?;
        *id(answer)? = query.id;

        let sent = match proxy.check_answer(&query.packet, &query.question, answer) {
            Action::Forward(()) => listener.reply(&query.packet, answer),
            Action::Reply(reply) => listener.reply(&query.packet, &reply),
            Action::Ignore => return None,
        };

        pending.remove(&key);
        proxy.count_open(-1);
        sent.inspect_err(|error| debug!(%error, "answer dropped"))
            .ok()
    }
}
