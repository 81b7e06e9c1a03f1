//! CPU time and memory of other processes.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use landbridge_lab::Host;

/// Clock ticks per second in `/proc`. Linux always uses 100 there.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the CPU time of a process and its ended children until now, in user space and in the kernel. Its
/// resolution is 10 ms.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let stat = fs::read_to_string(&path).with_context(|| path.clone())?;
    // The process name is in parentheses and may contain spaces.
    let (_, fields) = stat.rsplit_once(')').with_context(|| path.clone())?;
    let ticks: Vec<f64> = fields
        .split_whitespace()
        .skip(11)
        .take(4)
        .filter_map(|field| field.parse().ok())
        .collect();
    ensure!(ticks.len() == 4, "{path} has no CPU times");
    Ok(ticks.iter().sum::<f64>() / TICKS_PER_SECOND)
}

/// Returns the share of one processor that a process uses in the next `time`.
pub(crate) fn cpu_share(pid: u32, time: Duration) -> Result<f64> {
    total_cpu_share(&[pid], time)
}

/// Returns the share of one processor that these processes use together in the next `time`.
pub(crate) fn total_cpu_share(pids: &[u32], time: Duration) -> Result<f64> {
    let total = || pids.iter().copied().map(cpu_seconds).sum::<Result<f64>>();

    let before = total()?;
    let started = Instant::now();
    sleep(time);
    Ok((total()? - before) / started.elapsed().as_secs_f64())
}

/// Waits until a process has used less than half a processor for some seconds.
pub(crate) fn wait_until_calm(pid: u32) -> Result<()> {
    while cpu_share(pid, Duration::from_secs(5))? >= 0.5 {}
    Ok(())
}

/// Measures the CPU time that changes add to that of an idle process.
pub(crate) struct ChangeMeter {
    pid: u32,
    idle_share: f64,
}

impl ChangeMeter {
    /// Measures the idle process, for 10 s.
    pub(crate) fn new(pid: u32) -> Result<Self> {
        Ok(Self {
            pid,
            idle_share: cpu_share(pid, Duration::from_secs(10))?,
        })
    }

    /// Returns the milliseconds for each of the `changes` that `make` makes.
    pub(crate) fn measure(&self, changes: usize, make: impl FnOnce() -> Result<()>) -> Result<f64> {
        let (before, start) = (cpu_seconds(self.pid)?, Instant::now());
        make()?;
        let (used, elapsed) = (
            cpu_seconds(self.pid)? - before,
            start.elapsed().as_secs_f64(),
        );
        eprintln!(
            "{changes} changes: {used:.2} s of CPU in {elapsed:.1} s, idle {:.1} %",
            self.idle_share * 100.0
        );
        #[expect(clippy::cast_precision_loss, reason = "there are few changes")]
        Ok((used - self.idle_share * elapsed).max(0.0) * 1000.0 / changes as f64)
    }
}

/// Returns the resident memory of a process.
pub(crate) fn memory_mib(pid: u32) -> Result<f64> {
    status_mib(pid, "VmRSS:")
}

/// The most that it has had.
pub(crate) fn peak_memory_mib(pid: u32) -> Result<f64> {
    status_mib(pid, "VmHWM:")
}

/// Likewise, without files and BPF maps that the process has mapped into its memory.
pub(crate) fn anonymous_memory_mib(pid: u32) -> Result<f64> {
    status_mib(pid, "RssAnon:")
}

/// Returns the memory of the BPF maps that the agent of `node` has pinned.
pub(crate) fn map_memory_mib(node: &Host) -> Result<f64> {
    let bytes = landbridge_bpf_loader::pinned_memory(&node.bpf_folder()?);
    let kib = u32::try_from(bytes.context("cannot measure the BPF maps")? >> 10)?;
    Ok(f64::from(kib) / 1024.0)
}

fn status_mib(pid: u32, field: &str) -> Result<f64> {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .with_context(|| path.clone())?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse().context(path)?;
    Ok(kib / 1024.0)
}
