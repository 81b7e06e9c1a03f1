//! TCP ports for programs that tests start, and stop, and start again.

use std::io;
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::error::{IoContext, LabError};

/// Below 32768, where the kernel takes ports for outgoing connections from.
const RANGE: std::ops::Range<u16> = 12_000..32_000;
const ATTEMPTS: usize = 1_000;

/// A TCP port of this machine that other tests do not use, even while no program listens on it.
///
/// An abstract Unix socket named after the port marks it as taken. The kernel releases it with the process.
#[derive(Debug)]
pub struct ReservedPort {
    number: u16,
    _mark: UnixDatagram,
}

impl ReservedPort {
    /// # Errors
    /// [`LabError::Io`] if no port is free.
    pub fn new() -> Result<Self, LabError> {
        let mut last = io::Error::from(io::ErrorKind::AddrInUse);
        for _ in 0..ATTEMPTS {
            let number = fastrand::u16(RANGE);
            match mark(number) {
                Ok(mark) => {
                    return Ok(Self {
                        number,
                        _mark: mark,
                    });
                }
                Err(error) => last = error,
            }
        }
        Err(last).context(|| "reserve a TCP port".to_owned())
    }

    pub fn number(&self) -> u16 {
        self.number
    }
}

/// A TCP port of this machine that no other test uses until this process ends.
///
/// # Panics
/// If no port is free.
pub fn unused_port() -> u16 {
    let port = ReservedPort::new().expect("a port is free");
    let number = port.number();
    std::mem::forget(port);
    number
}

fn mark(port: u16) -> io::Result<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("landbridge-test-port-{port}"))?;
    let mark = UnixDatagram::bind_addr(&name)?;
    // Fails if any address of this machine has a listener there.
    TcpListener::bind(("0.0.0.0", port))?;
    match TcpListener::bind(("::", port)) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        // The machine may have no IPv6.
        _ => Ok(mark),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_not_given_out_twice() {
        let port = ReservedPort::new().expect("a port is free");
        assert_eq!(
            mark(port.number()).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        let listener = TcpListener::bind(("127.0.0.1", port.number())).unwrap();
        drop(port);
        assert_eq!(
            mark(listener.local_addr().unwrap().port())
                .unwrap_err()
                .kind(),
            io::ErrorKind::AddrInUse
        );
    }
}
