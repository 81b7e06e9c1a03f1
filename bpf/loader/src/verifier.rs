//! Asks the kernel's verifier whether it accepts the programs, and explains a rejection.

use std::fmt;

use landbridge_bpf_maps::NodeConfig;

use crate::error::DatapathError;
use crate::kernel_features::{self, Kernel, OLDEST_TESTED};
use crate::map_sizes::MapSizes;
use crate::object::Build;
use crate::{datapath, hooks};

/// The number of final verifier log lines that an error message shows. It is small because
/// Kubernetes keeps only 2,048 bytes of a failed container's output.
const LOG_LINES: usize = 8;
const LINE_CHARS: usize = 120;
/// The prefixes of the statistics lines that follow the rejection reason in the verifier log.
/// Linux 7.3 prints a statistics line for each function.
const STATISTICS: [&str; 4] = [
    "verification time ",
    "stack depth ",
    "processed ",
    "subprog ",
];

/// The error returned when the kernel's verifier rejects a BPF program. The first line of its
/// message is a complete summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub program: &'static str,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    /// The last lines of the verifier's log, without its statistics. Never empty.
    log: Vec<String>,
}

impl Rejection {
    /// Extracts a rejection from the verifier log. Returns `None` if the log gives no reason, which
    /// means that loading failed before or after verification.
    pub(crate) fn new(program: &'static str, kernel: String, log: &str) -> Option<Self> {
        let is_statistics = |line: &str| STATISTICS.iter().any(|start| line.starts_with(start));
        let lines: Vec<&str> = log
            .lines()
            .filter(|line| !line.trim().is_empty() && !is_statistics(line))
            .collect();
        let log: Vec<String> = lines[lines.len().saturating_sub(LOG_LINES)..]
            .iter()
            .map(|&line| line.to_owned())
            .collect();
        (!log.is_empty()).then_some(Self {
            program,
            kernel,
            log,
        })
    }

    /// Returns the reason for the rejection, as worded by the verifier.
    pub fn reason(&self) -> &str {
        self.log.last().map_or("", |line| line.trim())
    }
}

impl fmt::Display for Rejection {
    /// Writes the verifier's reason, advice for the user, and the end of the verifier log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            program,
            kernel,
            log,
        } = self;
        write!(
            f,
            "the verifier of Linux {kernel} rejects the BPF program {program}: \"{}\"; ",
            self.reason()
        )?;

        // A disabled JIT compiler is a configuration problem, so omit the request for a bug report.
        if self.reason().contains("non-JITed") {
            return write!(
                f,
                "turn on the kernel's JIT compiler: sysctl net.core.bpf_jit_enable=1"
            );
        }

        if kernel_features::is_older_than_tested(kernel) {
            let (major, minor) = OLDEST_TESTED;
            write!(
                f,
                "use Linux {major}.{minor} or newer, or ask for support of this kernel"
            )?;
        } else {
            write!(f, "this is a bug in Landbridge: report it")?;
        }
        write!(
            f,
            " in the project's issue tracker, with this message (see docs/kernels.md)"
        )?;

        write!(f, "\n    the verifier's log ends with:")?;
        log.iter()
            .try_for_each(|line| write!(f, "\n    {line:.LINE_CHARS$}"))
    }
}

impl std::error::Error for Rejection {}

/// Checks that the kernel's verifier accepts the BPF programs with the constants in `config`. The
/// programs are loaded with small maps and unloaded again, without attaching or pinning anything.
///
/// The fault injection programs are skipped, because the datapath works without them.
///
/// # Errors
/// [`DatapathError::Rejected`] if the verifier rejects a program, or another [`DatapathError`] if the kernel lacks a kind of map
/// or program, or the process lacks the permission.
pub fn verify_programs(kernel: &Kernel, config: NodeConfig) -> Result<(), DatapathError> {
    /// The size of the event ring buffer. It must be at least one page, which can be up to 64 KiB.
    const EVENTS: u32 = 1 << 16;
    const SMALL_MAP_SIZE: u32 = 64;

    let mut sizes = MapSizes::default();
    for (_, size) in sizes.fields() {
        *size = SMALL_MAP_SIZE;
    }
    sizes.events = EVENTS;

    let config = NodeConfig {
        flags: config.flags | kernel.node_flags(),
        ..config
    };
    let mut object = datapath::load(Build::Released, &[], config, &sizes)?;
    hooks::load_programs(&mut object, &config)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REASON: &str = "combined stack size of 7 calls is 528. Too large";

    fn rejection(kernel: &str, log: &str) -> Option<String> {
        Rejection::new("pod_slow", kernel.to_owned(), log).map(|rejection| rejection.to_string())
    }

    #[test]
    fn the_first_line_has_the_reason_however_many_statistics_follow() {
        let functions =
            "subprog 1 (hash_side) global insns_self 50 insns_total 50 stack 4\n".repeat(30);
        let log = format!(
            "Func#9 is safe for any args that match its prototype\n{REASON}\nverification time 5 usec\nstack depth 144+184\n\
             {functions}processed 9459 insns (limit 1000000)\n\n"
        );
        let text = rejection("7.3.8+deb13-amd64", &log).unwrap();
        let first = text.lines().next().unwrap();
        for part in [
            REASON,
            "7.3.8+deb13-amd64",
            "pod_slow",
            "this is a bug",
            "issue tracker",
        ] {
            assert!(first.contains(part), "{part} is not in {first}");
        }
        assert!(text.contains("Func#9") && !text.contains("insns"), "{text}");
    }

    #[test]
    fn a_rejection_has_the_end_of_a_long_log() {
        let log: Vec<String> = (1..=100)
            .map(|number| format!("{number}: (bf) r1 = r6"))
            .collect();
        let rejection = Rejection::new("pod_slow", String::new(), &log.join("\n")).unwrap();
        assert_eq!(rejection.log, log[100 - LOG_LINES..]);
    }

    #[test]
    fn an_old_kernel_gets_the_advice_to_upgrade() {
        let text = rejection("5.10.0-30-amd64", REASON).unwrap();
        assert!(
            text.contains("use Linux 6.1 or newer") && !text.contains("bug"),
            "{text}"
        );
    }

    #[test]
    fn a_log_without_a_reason_is_no_rejection() {
        assert_eq!(rejection("6.1.0", ""), None);
        assert_eq!(
            rejection("6.1.0", "processed 12 insns (limit 1000000)\n"),
            None
        );
    }
}
