//! Finds recent crashes of the proxy and of WireGuard in user space.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use landbridge_daemon::CrashLog;
use landbridge_kvstore_schema::RecentCrashes;
use landbridge_kvstore_schema::unix_time::unix_seconds;
use tracing::{debug, warn};

/// The names of the agent's helper processes that forward traffic: the proxy and WireGuard.
pub(crate) const HELPER_PROGRAMS: [&str; 2] = [PROXY, WIREGUARD];
const PROXY: &str = "landbridge-proxy";
const WIREGUARD: &str = "landbridge-wireguard";

/// The crash logs of the proxy and of the userspace WireGuard process.
pub(crate) struct HelperCrashes {
    logs: BTreeMap<&'static str, CrashLog>,
}

impl HelperCrashes {
    pub(crate) fn new(proxy_folder: &Path, wireguard_folder: &Path) -> Self {
        Self {
            logs: BTreeMap::from([
                (PROXY, CrashLog::new(proxy_folder)),
                (WIREGUARD, CrashLog::new(wireguard_folder)),
            ]),
        }
    }

    /// Returns the number of recent crashes and the time of the last crash, by helper process.
    pub(crate) fn recent(&self, now: SystemTime) -> BTreeMap<String, RecentCrashes> {
        let mut by_program = BTreeMap::new();
        for (program, log) in &self.logs {
            match log.crashes() {
                Ok(times) => {
                    if let Some(crashes) = summarize(&times, now) {
                        by_program.insert((*program).to_owned(), crashes);
                    }
                }
                // Log an unreadable crash log only at debug level, because the proxy or WireGuard
                // process itself warns if the log's directory is unusable.
                Err(error) => debug!(program, %error, "cannot read the crash log"),
            }
        }
        by_program
    }

    /// Keeps a clean exit of the agent from being counted as a crash of its helper processes. This
    /// is needed if the agent is PID 1 of a container, because the kernel then kills its children.
    pub(crate) fn prepare_for_exit(&self) {
        if std::process::id() != 1 {
            return;
        }
        for (program, log) in &self.logs {
            if let Err(error) = log.finish_run_in_this_container() {
                warn!(program, %error, "the program's exit may be reported as a crash");
            }
        }
    }
}

/// Counts the crashes within [`RecentCrashes::WINDOW`] of `now`. Returns `None` if there are none.
fn summarize(times: &[SystemTime], now: SystemTime) -> Option<RecentCrashes> {
    // Also count crashes with a future timestamp, because the clock may have been set back.
    let window = now - RecentCrashes::WINDOW..now + RecentCrashes::WINDOW;
    let recent = times.iter().filter(|time| window.contains(*time));
    let last = recent.clone().max()?;
    Some(RecentCrashes {
        count: u32::try_from(recent.count()).unwrap_or(u32::MAX),
        last_at: unix_seconds(*last),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_crash_is_reported_for_ten_minutes() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let times = [at(10_000), at(10_100)];
        for (now, count) in [
            (10_100, 2),
            (10_599, 2),
            (10_601, 1),
            (10_701, 0),
            (5_000, 0),
        ] {
            let expected = (count > 0).then_some(RecentCrashes {
                count,
                last_at: 10_100,
            });
            assert_eq!(summarize(&times, at(now)), expected, "at {now}");
        }
    }
}
