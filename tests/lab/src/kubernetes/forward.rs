//! Makes the API server reachable from the machine, whose network has no route into a lab.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use crate::error::{IoContext, LabError};
use crate::{Host, signal};

/// Listens on a loopback port of the machine, and forwards its connections to `target` in the network of `host`.
///
/// Returns the address of the port. It is open until the process ends.
pub(super) fn forward(host: &Host, target: SocketAddr) -> Result<SocketAddr, LabError> {
    let context = || "listen on a port of the machine".to_owned();
    let listener = TcpListener::bind(("127.0.0.1", 0)).context(context)?;
    let address = listener.local_addr().context(context)?;
    let host = host.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let host = host.clone();
            thread::spawn(move || match connect(&host, target) {
                Ok(server) => copy_both_ways(&client, &server),
                Err(error) if signal::is_ending() => drop(error),
                Err(error) => eprintln!("cannot connect to {target}: {error}"),
            });
        }
    });
    Ok(address)
}

fn connect(host: &Host, target: SocketAddr) -> io::Result<TcpStream> {
    host.inside(|| TcpStream::connect(target))
        .map_err(io::Error::other)?
}

fn copy_both_ways(client: &TcpStream, server: &TcpStream) {
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        // An error ends the connection like its end does.
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(client, server));
        copy(server, client);
    });
}
