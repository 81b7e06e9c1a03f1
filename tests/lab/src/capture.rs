//! Writes the packets of an interface to a pcap file (draft-ietf-opsawg-pcap, with nanoseconds).

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};

use crate::error::{IoContext, LabError, write_error};
use crate::namespace::Namespace;
use crate::packet_socket::{PacketSocket, View};

/// Longer than any packet that the kernel delivers, so that no packet is truncated.
const SNAP_LEN: u32 = 262_144;
/// For little-endian files with timestamps in nanoseconds.
const MAGIC_NANOSECONDS: u32 = 0xa1b2_3c4d;
const LINKTYPE_ETHERNET: u32 = 1;
/// Packets without a link layer get such a header, without addresses.
const ETHERNET_LEN: usize = 14;

/// A running capture. Dropping it ends the capture; only [`Capture::stop`] reports errors.
#[derive(Debug)]
pub struct Capture {
    file: PathBuf,
    stop: Arc<std::os::fd::OwnedFd>,
    thread: Option<JoinHandle<io::Result<CaptureSummary>>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaptureSummary {
    /// Number of packets in the file.
    pub packets: u64,
    /// Number of packets that are missing, because the writer was too slow.
    pub missed: u64,
}

impl Capture {
    pub(crate) fn start(
        namespace: &Namespace,
        interface: &str,
        path: PathBuf,
    ) -> Result<Self, LabError> {
        let context = || {
            format!("capture on {interface} (`ip link` inside of the host lists its interfaces)")
        };
        let socket = namespace
            .run(|| PacketSocket::open(interface, View::Both))
            .context(context)?
            .context(context)?;
        // After the socket, so that a mistyped interface does not empty an existing file.
        let file = File::create(&path).map_err(|error| write_error(&path, error))?;
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).context(context)?);
        let stopped = Arc::clone(&stop);
        let run = move || write_packets(&socket, &stopped, BufWriter::new(file));
        let thread = thread::Builder::new()
            .name("lab-capture".to_owned())
            .spawn(run)
            .context(context)?;
        Ok(Self {
            file: path,
            stop,
            thread: Some(thread),
        })
    }

    /// Writes all packets until now to the file, and ends the capture.
    ///
    /// # Errors
    /// [`LabError::DiskFull`] or [`LabError::Io`] if the file could not be written.
    pub fn stop(mut self) -> Result<CaptureSummary, LabError> {
        self.finish()
            .map_err(|error| write_error(&self.file, error))
    }

    fn finish(&mut self) -> io::Result<CaptureSummary> {
        // None if the capture was stopped before the drop.
        let Some(thread) = self.thread.take() else {
            return Ok(CaptureSummary::default());
        };
        // This can only fail if the eventfd is at its maximum, which needs more than one write.
        let _ = rustix::io::write(&*self.stop, &1u64.to_ne_bytes());
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _ = self.finish();
    }
}

fn write_packets(
    socket: &PacketSocket,
    stop: &std::os::fd::OwnedFd,
    mut file: impl Write,
) -> io::Result<CaptureSummary> {
    file.write_all(&file_header())?;
    let mut buffer = vec![0; SNAP_LEN as usize];
    let mut summary = CaptureSummary::default();
    let start = if socket.has_no_link_layer()? {
        ETHERNET_LEN
    } else {
        0
    };
    loop {
        let mut events = [
            PollFd::new(socket, PollFlags::IN),
            PollFd::new(stop, PollFlags::IN),
        ];
        match poll(&mut events, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let stopping = events[1].revents().contains(PollFlags::IN);
        loop {
            match socket.receive(&mut buffer[start..]).map(|len| start + len) {
                Ok(len) => {
                    if start > 0 {
                        let kind = if buffer[start] >> 4 == 4 {
                            [0x08, 0x00]
                        } else {
                            [0x86, 0xdd]
                        };
                        buffer[start - kind.len()..start].copy_from_slice(&kind);
                    }
                    file.write_all(&record_header(socket.last_timestamp()?, len))?;
                    file.write_all(&buffer[..len])?;
                    summary.packets += 1;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // The interface may be down for a while, or gone with the lab.
                Err(error) if error.raw_os_error() == Some(libc::ENETDOWN) => break,
                Err(error) => return Err(error),
            }
        }
        // If this process is killed, the file is still complete.
        file.flush()?;
        if stopping {
            summary.missed = socket.take_overruns()?;
            return Ok(summary);
        }
    }
}

fn file_header() -> [u8; 24] {
    let mut header = [0; 24];
    header[0..4].copy_from_slice(&MAGIC_NANOSECONDS.to_le_bytes());
    // Version 2.4. Time zone and accuracy are always zero.
    header[4..6].copy_from_slice(&2u16.to_le_bytes());
    header[6..8].copy_from_slice(&4u16.to_le_bytes());
    header[16..20].copy_from_slice(&SNAP_LEN.to_le_bytes());
    header[20..24].copy_from_slice(&LINKTYPE_ETHERNET.to_le_bytes());
    header
}

fn record_header(time: std::time::Duration, len: usize) -> [u8; 16] {
    let len = u32::try_from(len)
        .expect("no packet is longer than the buffer")
        .to_le_bytes();
    // The 32-bit timestamp of the format ends in 2106.
    let seconds = u32::try_from(time.as_secs())
        .unwrap_or(u32::MAX)
        .to_le_bytes();
    let fields = [seconds, time.subsec_nanos().to_le_bytes(), len, len];
    let mut header = [0; 16];
    header.copy_from_slice(fields.as_flattened());
    header
}
