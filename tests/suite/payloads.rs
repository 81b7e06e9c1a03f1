//! Traffic with a known payload, and captures that look for this payload.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use landbridge_lab::{Capture, RunningPod, WAIT_TIMEOUT, frames};

use crate::scene::Scene;

const PUBLIC: &[u8; 8] = b"-public-";
pub(crate) const SECRET: &[u8; 8] = b"-secret-";
/// Several packets of the full size.
const MESSAGE_WORDS: usize = 500;
const PAUSE: Duration = Duration::from_millis(20);

impl<F> Scene<F> {
    pub(crate) fn capture(&self, host: &str, interface: &str) -> Wire {
        let file = self
            .host(host)
            .data_folder()
            .unwrap()
            .join(format!("{interface}.pcap"));
        Wire {
            capture: self.host(host).capture(interface, &file).unwrap(),
            file,
        }
    }
}

fn word(is_secret: &AtomicBool) -> &'static [u8; 8] {
    if is_secret.load(Relaxed) {
        SECRET
    } else {
        PUBLIC
    }
}

/// Long-lived connections, and a steady flow of datagrams in both directions.
pub(crate) struct Traffic {
    connections: Vec<[TcpStream; 2]>,
    is_secret: Arc<AtomicBool>,
    is_done: Arc<AtomicBool>,
    datagrams: Option<JoinHandle<()>>,
}

impl Traffic {
    /// Connects two pods with each IP family. They send [`SECRET`] while `is_secret` is set.
    pub(crate) fn start(pods: [&RunningPod; 2], is_secret: &Arc<AtomicBool>) -> Self {
        let bind = |pod: &RunningPod, address: IpAddr| {
            pod.host()
                .inside(|| UdpSocket::bind((address, 0)))
                .unwrap()
                .unwrap()
        };

        let mut connections = Vec::new();
        let mut sockets = Vec::new();
        for (&own, &other) in pods[0].addresses().iter().zip(pods[1].addresses()) {
            let server = pods[1]
                .host()
                .inside(|| TcpListener::bind((other, 0)))
                .unwrap()
                .unwrap();
            let target = server.local_addr().unwrap();
            let client = pods[0]
                .host()
                .inside(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT))
                .unwrap()
                .unwrap();
            connections.push([client, server.accept().unwrap().0]);
            sockets.push([bind(pods[0], own), bind(pods[1], other)]);
        }

        let is_done = Arc::new(AtomicBool::new(false));
        let done = Arc::clone(&is_done);
        let secret = Arc::clone(is_secret);

        // Datagrams do not wait for an answer, so that they also leave while nothing arrives.
        let send = move || {
            while !done.load(Relaxed) {
                for (from, to) in sockets
                    .iter()
                    .flat_map(|[one, other]| [(one, other), (other, one)])
                {
                    let to: SocketAddr = to.local_addr().unwrap();
                    let _ = from.send_to(&word(&secret).repeat(4), to);
                }
                thread::sleep(PAUSE);
            }
        };
        Self {
            connections,
            is_secret: Arc::clone(is_secret),
            is_done,
            datagrams: Some(thread::spawn(send)),
        }
    }

    /// Sends a message in each direction of each connection.
    #[track_caller]
    pub(crate) fn assert_flows(&self) {
        let sent = word(&self.is_secret).repeat(MESSAGE_WORDS);
        for (mut from, mut to) in self
            .connections
            .iter()
            .flat_map(|[one, other]| [(one, other), (other, one)])
        {
            let mut received = vec![0; sent.len()];
            to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            from.write_all(&sent)
                .and_then(|()| to.read_exact(&mut received))
                .unwrap();
            assert!(received == sent);
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_done.store(true, Relaxed);
        drop(self.datagrams.take().map(JoinHandle::join));
    }
}

/// A running capture.
pub(crate) struct Wire {
    capture: Capture,
    file: PathBuf,
}

impl Wire {
    /// Whether a packet has these bytes.
    pub(crate) fn has<const N: usize>(self, bytes: [u8; N]) -> bool {
        assert!(self.capture.stop().unwrap().packets > 0);
        frames(&self.file)
            .unwrap()
            .iter()
            .any(|frame| frame.windows(N).any(|part| part == bytes))
    }

    /// Fails if a packet has the secret word, or a fragment of IPv4. Returns whether one has the public word.
    #[track_caller]
    pub(crate) fn assert_has_no_secret(self) -> bool {
        let summary = self.capture.stop().unwrap();
        assert!(summary.packets > 100 && summary.missed == 0, "{summary:?}");
        let frames = frames(&self.file).unwrap();
        let with = |word: &[u8; 8]| {
            frames
                .iter()
                .find(|frame| frame.windows(8).any(|part| part == word))
        };
        assert_eq!(with(SECRET), None);
        assert_eq!(
            frames
                .iter()
                .find(|frame| frame[12..14] == [8, 0] && frame[20] & 0x20 != 0),
            None,
            "more fragments"
        );
        with(PUBLIC).is_some()
    }
}
