//! Proxies DNS queries over UDP.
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
/// The maximum number of unanswered DNS queries per upstream socket. At the limit, queries older
/// than [`SHORT_TIMEOUT`] are dropped to make room.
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

/// The state shared by the tasks that serve one UDP listener of the DNS proxy.
struct Shared {
    proxy: Rc<DnsProxy>,
    listener: DatagramListener,
    /// The receive buffer for DNS answers. It is never borrowed across an `await`.
    buffer: RefCell<Vec<u8>>,
}

/// Forwards the allowed DNS queries of one listener, through a separate socket for each pod.
#[derive(Default)]
struct Forwarder {
    upstreams: HashMap<IpAddr, Rc<Upstream>>,
    /// The tasks that receive DNS answers, one for each upstream socket.
    answer_tasks: JoinSet<()>,
    message_ids: MessageIds,
}

/// Generates unpredictable DNS message IDs by hashing a counter with `SipHash` and a secret
/// key.
#[derive(Default)]
struct MessageIds {
    secret: RandomState,
    counter: u64,
}

/// Checks each DNS query on `listener` against the policies, and forwards or denies it. Once
/// `stop` is cancelled, only the answers to pending queries are still delivered.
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
    let mut forwarder = Forwarder::default();
    let mut buffer = vec![0; MAX_DATAGRAM];
    let mut stopped = std::pin::pin!(stop.cancelled());

    loop {
        let received = tokio::select! {
            biased;
            () = &mut stopped => break,
            Some(_) = forwarder.answer_tasks.join_next() => {
                forwarder.close_finished_upstreams();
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
            Action::Forward(question) => forwarder.forward(&shared, packet, question, query),
        };
        if let Err(error) = sent {
            debug!(%error, client = %packet.client, "query dropped");
        }
    }

    forwarder.answer_tasks.join_all().await;
}

impl Forwarder {
    /// Sends a DNS query to its server, and records the query as pending.
    fn forward(
        &mut self,
        shared: &Rc<Shared>,
        packet: Intercepted,
        question: Question,
        query: &mut [u8],
    ) -> io::Result<()> {
        let now = Instant::now();
        let upstream = self.upstream_for(shared, packet.client.ip(), now)?;

        let pending = Pending {
            packet,
            question,
            id: [0; 2],
            sent_at: now,
        };
        upstream.send(&shared.proxy, pending, query, || {
            self.message_ids.generate()
        })
    }

    /// Returns the socket for a pod's DNS queries. Opens a new socket if the pod has none, or if
    /// its socket has reached [`SOCKET_LIFETIME`].
    fn upstream_for(
        &mut self,
        shared: &Rc<Shared>,
        pod: IpAddr,
        now: Instant,
    ) -> io::Result<Rc<Upstream>> {
        if let Some(upstream) = self.upstreams.get(&pod)
            && now < upstream.retires_at
        {
            return Ok(Rc::clone(upstream));
        }

        let upstream = Rc::new(Upstream::open(pod, now)?);
        self.answer_tasks
            .spawn_local(Rc::clone(&upstream).receive(Rc::clone(shared)));
        self.upstreams.insert(pod, Rc::clone(&upstream));
        Ok(upstream)
    }

    /// Closes the upstream sockets on which no task receives DNS answers any more.
    fn close_finished_upstreams(&mut self) {
        self.upstreams
            .retain(|_, upstream| Rc::strong_count(upstream) > 1);
    }
}

impl MessageIds {
    fn generate(&mut self) -> [u8; 2] {
        self.counter += 1;
        let [first, second, ..] = self.secret.hash_one(self.counter).to_le_bytes();
        [first, second]
    }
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

        // Send on the raw socket, because Tokio's `try_send_to` fails until the runtime has
        // seen that a new socket is writable.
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

    /// Reads one DNS answer, restores the client's message ID, and sends the answer to the pod.
    /// Returns `None` if the answer is dropped, for example because it matches no pending query.
    fn pass_answer(&self, shared: &Shared) -> Option<()> {
        let Shared {
            proxy,
            listener,
            buffer,
        } = shared;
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
