//! Light UDP traffic from a real pod to the simulated backends of services, which puts their nodes in use.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use landbridge_simulator::{ECHO_PORT, manifests};

use super::scene::Scene;

/// Each socket stays with one backend. With this many, nearly all of 50 backends are in use.
const SOCKET_COUNT: u32 = 200;
/// The time between two datagrams of the same socket.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// The traffic ends when this is dropped.
pub(super) struct Traffic {
    counts: Arc<Counts>,
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

/// The datagrams that have had a whole round for their response, and the responses.
#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    responses: AtomicU64,
}

impl Traffic {
    /// Starts to call the services with the first `service_count` numbers. Fails unless a backend responds.
    pub(super) fn start(scene: &Scene, service_count: u32) -> Result<Self> {
        let connect = |number: u32| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect((manifests::cluster_ip(number % service_count), ECHO_PORT))?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        };
        let client = scene.cluster.pod("client-0")?.host();
        let sockets =
            client.inside(|| (0..SOCKET_COUNT).map(connect).collect::<Result<Vec<_>>>())??;

        try_wait_until("a simulated backend to respond", WAIT_TIMEOUT, || {
            ensure!(exchange(&sockets) > 0, "no socket has a response");
            Ok(())
        })?;

        // Start with one unanswered datagram on each socket.
        thread::sleep(ROUND_INTERVAL);
        exchange(&sockets);

        let counts = Arc::<Counts>::default();
        let thread_counts = Arc::clone(&counts);
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(ROUND_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                thread_counts
                    .responses
                    .fetch_add(exchange(&sockets), Relaxed);
                thread_counts
                    .requests
                    .fetch_add(SOCKET_COUNT.into(), Relaxed);
            }
        });

        Ok(Self {
            counts,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the number of datagrams without a response so far.
    pub(super) fn lost_requests(&self) -> u64 {
        let requests = self.counts.requests.load(Relaxed);
        requests.saturating_sub(self.counts.responses.load(Relaxed))
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Sends a datagram from each socket, and returns the number of responses to earlier datagrams.
fn exchange(sockets: &[UdpSocket]) -> u64 {
    let mut response_count = 0;
    for socket in sockets {
        while socket.recv(&mut [0; 8]).is_ok() {
            response_count += 1;
        }

        // Sending fails while a service has no reachable backend and the datagram then counts as lost.
        let _ = socket.send(b"ping");
    }
    response_count
}
