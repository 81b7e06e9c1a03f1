//! Injects latency for failure drills by holding packets in a userspace queue.
//!
//! ```text
//! fault_out ─► lb_delay ─► Tap ─► DelayQueue ── later ──► Tap ─► lb_delay ─► fault_release
//! ```
//!
//! - The kernel removes the interface when this process ends. Packets to it are lost then, until the deadline of the fault.
//! - The queue is bounded: packets that find no room are lost, as in a router.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::Duration;

use landbridge_bpf_maps::HeldPacket;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::host::tun;

/// The name of the TAP interface to which packets are diverted to inject latency.
pub(crate) const DELAY_INTERFACE: &str = "lb_delay";
/// The size in bytes of the largest frame that can be read from the TAP interface. The kernel
/// segments larger packets.
const MAX_FRAME: usize = 1 << 16;
/// The memory limit for packets that are queued to inject latency, enough for one second of traffic
/// at 500 Mbit/s.
const MAX_BYTES: usize = 64 << 20;
/// The maximum number of frames to read in a row, so that reading cannot hold up the queued frames
/// whose injected delay is over.
const BATCH_LEN: usize = 64;
/// The length of the interface's transmit queue in frames, which is the Linux default.
const INTERFACE_QUEUE_LEN: usize = 1000;

/// The handle of the task that delays packets. Dropping the handle stops the task.
#[derive(Debug)]
pub(crate) struct DelayLine {
    task: JoinHandle<()>,
    stop: Option<oneshot::Sender<()>>,
}

impl DelayLine {
    /// Creates the TAP interface and starts the task that delays its packets.
    ///
    /// # Errors
    /// If the kernel has no TAP interfaces, or this process may not create them.
    pub(crate) fn start() -> io::Result<Self> {
        #[expect(deprecated, reason = "a file stays open while it has an owner")]
        let tap = AsyncFd::new(tun::open(DELAY_INTERFACE, tun::Kind::Ethernet)?)?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            if let Err(error) = run(&tap, stopped).await {
                warn!(%error, "packets are no longer delayed");
            }
        });
        Ok(Self {
            task,
            stop: Some(stop),
        })
    }

    /// Stops injecting latency: sends all queued packets immediately, and removes the TAP
    /// interface. Call this only when no fault diverts packets to that interface any more.
    pub(crate) async fn stop(mut self) {
        drop(self.stop.take());
        // Wait for the background task to send its queued packets. It logs its own errors, so its
        // result is ignored.
        let _ = (&mut self.task).await;
    }

    /// Returns whether the latency injection task is still running.
    pub(crate) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads frames from the TAP interface, and writes each frame back when its delay has passed. When
/// `stopped` completes, all remaining frames are released immediately.
async fn run(tap: &AsyncFd<File>, mut stopped: oneshot::Receiver<()>) -> io::Result<()> {
    let mut queue = DelayQueue::new(MAX_BYTES);
    let mut buffer = vec![0; MAX_FRAME];

    loop {
        let next_release = queue.next();
        let due = async {
            match next_release {
                Some(next_release) => sleep_until(next_release).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            ready = tap.readable() => {
                let mut ready = ready?;
                for _ in 0..BATCH_LEN {
                    match rustix::io::read(tap.get_ref(), &mut buffer[..]) {
                        Ok(len) => queue.push(&buffer[..len], Instant::now()),
                        Err(rustix::io::Errno::AGAIN) => {
                            ready.clear_ready();
                            break;
                        }
                        Err(error) => return Err(error.into()),
                    }
                }
            }
            () = due => {}
            _ = &mut stopped => break,
        }

        while let Some(frame) = queue.pop(Instant::now()) {
            // Write errors are ignored, so a frame that the kernel rejects is dropped.
            let _ = rustix::io::write(tap.get_ref(), &frame);
        }
    }

    release_all(tap.get_ref(), queue, &mut buffer);
    Ok(())
}

/// Drains the TAP interface, and writes all frames back without waiting for their release times.
fn release_all(tap: &File, mut queue: DelayQueue, buffer: &mut [u8]) {
    for _ in 0..INTERFACE_QUEUE_LEN {
        let Ok(len) = rustix::io::read(tap, &mut *buffer) else {
            break;
        };
        queue.push(&buffer[..len], Instant::now());
    }

    for frame in queue.frames.values() {
        let _ = rustix::io::write(tap, frame);
    }
}

/// The frames that are held back to inject latency, ordered by when they are due to be sent.
struct DelayQueue {
    frames: BTreeMap<(Instant, u64), Vec<u8>>,
    /// A sequence number that keeps frames with the same release time in order.
    count: u64,
    bytes: usize,
    max_bytes: usize,
}

impl DelayQueue {
    const fn new(max_bytes: usize) -> Self {
        Self {
            frames: BTreeMap::new(),
            count: 0,
            bytes: 0,
            max_bytes,
        }
    }

    /// Queues a frame for delayed release. The frame is dropped if it does not come from the fault
    /// injection BPF program, or if the queue is full.
    fn push(&mut self, frame: &[u8], now: Instant) {
        let Some(held) = HeldPacket::of(frame) else {
            return;
        };
        if self.bytes + frame.len() > self.max_bytes {
            return;
        }
        self.bytes += frame.len();
        self.count += 1;
        let time = now + Duration::from_millis(held.millis.into());
        self.frames.insert((time, self.count), frame.to_owned());
    }

    /// Returns the earliest time at which a queued frame is due to be sent.
    fn next(&self) -> Option<Instant> {
        self.frames.first_key_value().map(|((time, _), _)| *time)
    }

    fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        let next = self
            .frames
            .first_entry()
            .filter(|next| next.key().0 <= now)?;
        let frame = next.remove();
        self.bytes -= frame.len();
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(millis: u32, len: usize) -> Vec<u8> {
        let mut frame = vec![0; len];
        // The identity 7, the node 1, and the delay.
        let words = [0x4c00_0007, 1, millis].map(u32::to_ne_bytes);
        frame[..12].copy_from_slice(words.as_flattened());
        frame
    }

    #[test]
    fn frames_go_on_after_their_delay_and_in_order() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut queue = DelayQueue::new(1000);
        for (millis, len) in [(20, 60), (10, 61), (10, 62)] {
            queue.push(&frame(millis, len), start);
        }
        queue.push(&[0; 60], start);
        assert_eq!(queue.next(), Some(at(10)));
        assert_eq!(queue.pop(at(9)), None);
        let lengths: Vec<_> = std::iter::from_fn(|| queue.pop(at(20)))
            .map(|frame| frame.len())
            .collect();
        assert_eq!(
            (lengths, queue.bytes, queue.next()),
            (vec![61, 62, 60], 0, None)
        );
    }

    #[test]
    fn frames_without_room_are_lost() {
        let mut queue = DelayQueue::new(100);
        let now = Instant::now();
        queue.push(&frame(0, 60), now);
        queue.push(&frame(0, 61), now);
        queue.push(&frame(0, 40), now);
        let lengths: Vec<_> = std::iter::from_fn(|| queue.pop(now))
            .map(|frame| frame.len())
            .collect();
        assert_eq!(lengths, [60, 40]);
    }
}
