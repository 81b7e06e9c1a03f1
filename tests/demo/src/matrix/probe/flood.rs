//! A client that leaks its connections.

use std::io::{self, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use landbridge_output::print_line;

use super::REFUSED;
use crate::layer7::Client;

/// The pause after a refused connection. `status` reports a quota only while the proxy keeps refusing connections.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How many connections are opened at the same time. One at a time takes minutes on a busy machine.
const THREADS: usize = 16;

/// Opens connections until the process is killed.
pub(super) fn run(target: SocketAddr) -> anyhow::Result<()> {
    for _ in 1..THREADS {
        thread::spawn(move || leak_connections(target));
    }
    leak_connections(target)
}

fn leak_connections(target: SocketAddr) -> anyhow::Result<()> {
    let mut open_connections = Vec::new();
    loop {
        match connect(target) {
            Ok(connection) => open_connections.push(connection),
            Err(error) => {
                print_line(format!("{REFUSED}: {error}"))?;
                thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

fn connect(target: SocketAddr) -> io::Result<Client> {
    let mut connection = Client(BufReader::new(TcpStream::connect(target)?));

    // The proxy checks its quotas after the TCP handshake, so only a response proves that it has admitted the connection.
    connection.ask("GET /")?;
    Ok(connection)
}
