//! A connection between two pods that must survive the rest of a test.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use landbridge_lab::{Host, wait_until};

const PORT: u16 = 7000;
/// TCP repeats a lost segment after 200 ms. An agent must not cause any loss.
const LONGEST_ROUND: Duration = Duration::from_secs(3);

/// Sends one byte back and forth until it is stopped.
pub(crate) struct PingPong {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    client: JoinHandle<Duration>,
    server: JoinHandle<()>,
}

impl PingPong {
    /// Connects `from` to `address`, the address of `to`.
    pub(crate) fn start(from: &Host, to: &Host, address: impl Into<IpAddr>) -> Self {
        let address = SocketAddr::new(address.into(), PORT);
        let listener = to.inside(|| TcpListener::bind(address)).unwrap().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.set_nodelay(true).unwrap();
            let mut byte = [0];
            while stream.read(&mut byte).unwrap() == 1 {
                stream.write_all(&byte).unwrap();
            }
        });
        let connect = || TcpStream::connect_timeout(&address, LONGEST_ROUND);
        let mut stream = from.inside(connect).unwrap().unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(LONGEST_ROUND)).unwrap();
        let (stop, rounds) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let client = std::thread::spawn({
            let (stop, rounds) = (Arc::clone(&stop), Arc::clone(&rounds));
            move || {
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    stream.write_all(b"x").unwrap();
                    stream.read_exact(&mut [0]).unwrap();
                    longest = longest.max(begin.elapsed());
                    rounds.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(1));
                }
                longest
            }
        });
        Self {
            stop,
            rounds,
            client,
            server,
        }
    }

    /// Waits for 20 more rounds.
    pub(crate) fn continues(&self) {
        let before = self.rounds.load(Ordering::Relaxed);
        wait_until("more rounds", || {
            (self.rounds.load(Ordering::Relaxed) > before + 20).then_some(())
        });
    }

    /// Closes the connection and returns the duration of the longest round.
    pub(crate) fn stop(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        let longest = self.client.join().unwrap();
        self.server.join().unwrap();
        longest
    }
}
