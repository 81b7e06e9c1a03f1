//! Resource usage of this process, from procfs.

use std::fs;
use std::time::Duration;

use rustix::param::{clock_ticks_per_second, page_size};

/// Field numbers in `/proc/<pid>/stat`, as listed in proc(5).
mod stat_field {
    pub(super) const STATE: usize = 3;
    pub(super) const USER_TIME: usize = 14;
    pub(super) const SYSTEM_TIME: usize = 15;
    pub(super) const START_TIME: usize = 22;
    pub(super) const VIRTUAL_BYTES: usize = 23;
    pub(super) const RESIDENT_PAGES: usize = 24;
}

/// Resource usage of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct ProcessStats {
    /// User and system CPU time since the process started.
    pub(super) cpu: Duration,
    pub(super) resident_bytes: u64,
    pub(super) virtual_bytes: u64,
    pub(super) open_files: u64,
    /// The start time of the process, in seconds since the Unix epoch.
    pub(super) start_seconds: f64,
}

impl ProcessStats {
    /// Reads the current resource usage. Values that the kernel does not provide are zero.
    pub(super) fn read() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let system_stat = read("/proc/stat");
        let boot_time = system_stat
            .lines()
            .find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok());

        let mut process = Self::parse(
            &read("/proc/self/stat"),
            clock_ticks_per_second(),
            page_size() as u64,
        );
        process.start_seconds += boot_time.unwrap_or(0.0);
        process.open_files = fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64);
        process
    }

    /// Parses `/proc/<pid>/stat` (proc(5)). The process start time in the result is still relative
    /// to the boot of the machine, not to the Unix epoch.
    fn parse(stat: &str, ticks_per_second: u64, page_bytes: u64) -> Self {
        // The program name is in parentheses and may itself contain spaces and parentheses, so
        // parse only what follows the last closing parenthesis.
        let fields: Vec<u64> = match stat.rsplit_once(')') {
            Some((_, rest)) => rest
                .split_whitespace()
                .map(|field| field.parse().unwrap_or(0))
                .collect(),
            None => Vec::new(),
        };

        // Look up a field of `/proc/<pid>/stat` by its number in proc(5). The parsed list omits the
        // PID and the program name, so index 0 is the process state.
        let field = |number: usize| fields.get(number - stat_field::STATE).copied().unwrap_or(0);
        let seconds = |ticks: u64| {
            Duration::from_millis(ticks.saturating_mul(1000) / ticks_per_second.max(1))
        };
        Self {
            cpu: seconds(field(stat_field::USER_TIME)) + seconds(field(stat_field::SYSTEM_TIME)),
            resident_bytes: field(stat_field::RESIDENT_PAGES).saturating_mul(page_bytes),
            virtual_bytes: field(stat_field::VIRTUAL_BYTES),
            open_files: 0,
            start_seconds: seconds(field(stat_field::START_TIME)).as_secs_f64(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_program_may_contain_anything() {
        let stat = "7 (a) b 9 (c)) S 1 7 7 0 -1 4194304 9 0 0 0 150 50 0 0 20 0 4 0 1200 4096 3 99";
        let process = ProcessStats::parse(stat, 100, 4096);
        assert_eq!(
            (process.cpu, process.resident_bytes),
            (Duration::from_secs(2), 3 * 4096)
        );
        assert!((process.start_seconds - 12.0).abs() < 0.01 && process.virtual_bytes == 4096);
    }

    #[test]
    fn the_values_of_this_process_are_plausible() {
        let process = ProcessStats::read();
        assert!(
            process.resident_bytes > 0 && process.open_files > 0 && process.start_seconds > 1e9
        );
        assert_eq!(
            ProcessStats::parse("nonsense", 0, 0),
            ProcessStats::default()
        );
    }
}
