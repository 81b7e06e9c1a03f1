//! A client that leaks its connections.

use std::io::{self, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use landbridge_output::print_line;

use super::REFUSED;
use crate::layer7::Client;

/// The pause after a refused connection. `status` reports a quota only while the proxy keeps refusing connections.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Opens one connection after another until the process is killed.
pub(super) fn run(target: SocketAddr) -> anyhow::Result<()> {
    let mut open_connections = Vec::new();
    loop {
        match connect(target) {
            Ok(connection) => open_connections.push(connection),
            Err(error) => {
                let count = open_connections.len();
                print_line(format!("{REFUSED} after {count} connections: {error}"))?;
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
