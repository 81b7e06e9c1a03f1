//! Limits the agent and WireGuard in user space to half a core.
//!
//! They share one CPU, and are stopped for half of every 100 ms, as under a CPU limit of 500m on Kubernetes.
//! A cgroup cannot be used for this, because the lab's cgroups have no CPU controller.

use std::fs;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result};
use landbridge_lab::Host;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

const AGENT: &str = "landbridge-agent";
const WIREGUARD: &str = "landbridge-wireguard";
const HALF_PERIOD: Duration = Duration::from_millis(50);

/// The programs are no longer stopped once this is dropped.
pub(super) struct HalfCore {
    /// The names of the programs to stop. The lock is held while they are stopped.
    programs: Arc<Mutex<&'static [&'static str]>>,
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl HalfCore {
    /// Limits the programs on `node`, including those that start later.
    pub(super) fn start(node: Host) -> Result<Self> {
        let allowed = sched_getaffinity(None)?;
        let first = (0..CpuSet::MAX_CPU).find(|cpu| allowed.is_set(*cpu));
        let mut one_cpu = CpuSet::new();
        one_cpu.set(first.context("this process may use no CPU")?);

        let programs = Arc::new(Mutex::new(&[AGENT, WIREGUARD][..]));
        let thread_programs = Arc::clone(&programs);
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(HALF_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let programs = thread_programs
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                throttle(&node, &programs, &one_cpu);
            }
        });
        Ok(Self {
            programs,
            stop,
            thread: Some(thread),
        })
    }

    /// Runs `restart` while only the agent is stopped. Linux would otherwise end the WireGuard
    /// process with SIGHUP, as it does with any stopped process group that loses its parent.
    pub(super) fn restart_agent<T>(&self, restart: impl FnOnce() -> T) -> T {
        let set_programs = |programs| {
            *self.programs.lock().unwrap_or_else(PoisonError::into_inner) = programs;
        };

        set_programs(&[AGENT][..]);
        let outcome = restart();
        set_programs(&[AGENT, WIREGUARD][..]);
        outcome
    }
}

impl Drop for HalfCore {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Stops the programs for half a period. Errors are ignored, because a program may exit at any time.
fn throttle(node: &Host, programs: &[&str], one_cpu: &CpuSet) {
    let running = programs
        .iter()
        .filter_map(|program| node.find_process(program));
    let pids: Vec<_> = running.filter_map(to_pid).collect();

    for &pid in &pids {
        let _ = kill_process(pid, Signal::STOP);
        for thread in threads_of(pid) {
            let _ = sched_setaffinity(Some(thread), one_cpu);
        }
    }

    thread::sleep(HALF_PERIOD);
    for pid in pids {
        let _ = kill_process(pid, Signal::CONT);
    }
}

fn threads_of(pid: Pid) -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    let names = entries.flatten().map(|entry| entry.file_name());
    let numbers = names.filter_map(|name| name.to_string_lossy().parse().ok());
    numbers.filter_map(to_pid)
}

fn to_pid(number: u32) -> Option<Pid> {
    Pid::from_raw(number.cast_signed())
}
