//! External clients that keep opening connections to a service, and hold others open.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use landbridge_lab::{Host, wait_until};

pub(super) const BACKEND_PORT: u16 = 7000;
/// The pause between two new connections, which makes 50 per second.
const PAUSE: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a server that sends the name of its node, and then echoes.
pub(super) fn start_backend(pod: &Host, node: &str) {
    let listener = pod.inside(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, BACKEND_PORT)));
    let listener = listener.unwrap().unwrap();
    let greeting = format!("{node}\n");

    thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            let greeting = greeting.clone();
            thread::spawn(move || {
                stream.write_all(greeting.as_bytes())?;
                io::copy(&mut &stream, &mut &stream)
            });
        }
    });
}

pub(super) struct OpenConnection {
    stream: TcpStream,
    /// The node of the connection's backend.
    pub(super) node: String,
}

impl OpenConnection {
    fn open(target: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        let mut line = String::new();
        if BufReader::new(&stream).read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self {
            stream,
            node: line.trim().to_owned(),
        })
    }

    /// Opens `count` connections from `client`, to each of `targets` in turn.
    pub(super) fn open_many(client: &Host, targets: [SocketAddr; 2], count: usize) -> Vec<Self> {
        let targets = targets.into_iter().cycle().take(count);
        let open_all = || targets.map(|target| Self::open(target).unwrap()).collect();
        client.inside(open_all).unwrap()
    }

    pub(super) fn works(&self) -> bool {
        let mut stream = &self.stream;
        stream.write_all(b"?").is_ok() && stream.read_exact(&mut [0]).is_ok()
    }
}

/// A client that opens one connection after another until it is dropped.
pub(super) struct NewConnections {
    results: Arc<Mutex<Results>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Results {
    attempts: usize,
    errors: Vec<String>,
}

impl NewConnections {
    pub(super) fn start(client: &Host, targets: [SocketAddr; 2]) -> Self {
        let results = Arc::new(Mutex::new(Results::default()));
        let stop = Arc::new(AtomicBool::new(false));

        let connect_until_stopped = {
            let results = Arc::clone(&results);
            let stop = Arc::clone(&stop);
            move || {
                for target in targets
                    .into_iter()
                    .cycle()
                    .take_while(|_| !stop.load(Ordering::Relaxed))
                {
                    let error = OpenConnection::open(target).err();

                    let mut results = results.lock().unwrap();
                    results.attempts += 1;
                    results
                        .errors
                        .extend(error.map(|error| format!("{target}: {error}")));
                    drop(results);
                    thread::sleep(PAUSE);
                }
            }
        };
        let client = client.clone();
        let thread = thread::spawn(move || client.inside(connect_until_stopped).unwrap());

        Self {
            results,
            stop,
            thread: Some(thread),
        }
    }

    /// Waits for `count` further connections, and asserts that none has failed since the start.
    #[track_caller]
    pub(super) fn expect_more(&self, count: usize) {
        let goal = self.results.lock().unwrap().attempts + count;
        let errors = wait_until("more connections", || {
            let results = self.results.lock().unwrap();
            let is_decided = results.attempts >= goal || !results.errors.is_empty();
            is_decided.then(|| results.errors.clone())
        });
        assert_eq!(errors, Vec::<String>::new());
    }
}

impl Drop for NewConnections {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Asserts that at most 2 % of the connections no longer work.
#[track_caller]
pub(super) fn assert_few_are_broken<'a>(connections: impl Iterator<Item = &'a OpenConnection>) {
    let results: Vec<_> = connections.map(OpenConnection::works).collect();
    let broken = results.iter().filter(|works| !**works).count();

    println!("{broken} of {} open connections are broken", results.len());
    assert!(!results.is_empty());
    assert!(broken * 50 <= results.len());
}
