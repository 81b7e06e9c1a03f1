//! Sends small packets at a steady rate.

use std::net::{SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// Time between two bursts. Shorter pauses take longer than they should.
const INTERVAL: Duration = Duration::from_millis(1);

/// Send UDP packets, and ignore errors
#[derive(clap::Args)]
pub(crate) struct Args {
    to: SocketAddr,
    per_second: u32,
    milliseconds: u64,
}

impl Args {
    pub(crate) fn run(&self) -> Result<()> {
        let socket = UdpSocket::bind(("0.0.0.0", 0)).context("cannot open a socket")?;
        socket
            .connect(self.to)
            .with_context(|| format!("cannot send to {}", self.to))?;
        let (start, time) = (Instant::now(), Duration::from_millis(self.milliseconds));
        let mut sent = 0_u64;
        while start.elapsed() < time {
            let due = start.elapsed().as_nanos() * u128::from(self.per_second) / 1_000_000_000;
            while u128::from(sent) < due {
                // A policy may refuse it.
                let _ = socket.send(&[0; 16]);
                sent += 1;
            }
            sleep(INTERVAL);
        }
        Ok(())
    }
}
