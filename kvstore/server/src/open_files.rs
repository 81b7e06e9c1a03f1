//! Raises the process's file descriptor limit, and derives the connection limit from it.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the log, snapshots and peer connections. etcd reserves the same
/// number.
const RESERVED: u64 = 150;

/// Raises the soft limit of open files to the hard limit. Returns the limit in force; `None` is unlimited.
///
/// systemd starts services with a soft limit of 1024, for programs that use `select`. Other programs have to
/// raise it themselves, as etcd's runtime does. If the kernel refuses, the limit stays.
pub fn raise_open_files() -> Option<u64> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
    getrlimit(Resource::Nofile).current
}

/// Returns how many connections may be open at a time.
pub(crate) fn max_connections() -> usize {
    let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(connections_within(open_files)).unwrap_or(usize::MAX)
}

/// Subtracts the reserved file descriptors from the open file limit. At most half are reserved.
fn connections_within(open_files: u64) -> u64 {
    open_files - RESERVED.min(open_files / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_file_descriptors_for_the_log() {
        assert_eq!(
            [1024, 1_048_576, 100, 0].map(connections_within),
            [874, 1_048_426, 50, 0]
        );
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        assert_eq!(raise_open_files(), maximum);
    }
}
