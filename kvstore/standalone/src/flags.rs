//! etcd's flags: their names, values and effects.
//!
//! ```text
//! arguments ─┐
//! ETCD_*    ─┼─► Values ─► settings
//! YAML file ─┘
//! ```
//!
//! Invariants:
//! - No flag is silently ignored. If a flag of etcd has no effect here, the log contains the reason.
//! - A flag that provides a safeguard is never ignored: it is either supported or refused.

mod clustering;
mod config_file;
mod duration;
mod help;
mod member;
mod operations;
mod parse;
mod security;
mod values;

pub(crate) use duration::parse_duration;
pub(crate) use help::{help, version};
pub(crate) use parse::{Invocation, UsageError, parse};
pub(crate) use values::Values;

#[derive(Debug)]
pub(crate) struct Flag {
    /// The flag name without leading dashes.
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// The default value in etcd, or an empty string if the flag has no default.
    pub(crate) default: &'static str,
    pub(crate) effect: Effect,
    /// The flag's description in the `--help` output, without a trailing period.
    pub(crate) doc: &'static str,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    /// A boolean value, `true` or `false`. Passing the flag without a value means `true`.
    Switch,
    /// The flag takes a non-negative integer.
    Number,
    /// The flag takes an integer that may be negative.
    Integer,
    /// A duration in Go's format, such as `5m` or `1h30m`.
    Duration,
    /// The flag takes one of the listed keywords.
    Choice(&'static [&'static str]),
    /// The flag takes an optional value, which is not validated.
    Anything,
}

/// Whether the store supports, ignores or refuses one of etcd's command-line flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The flag has the same effect as in etcd.
    Supported,
    /// The flag is accepted but has no effect. The string gives the reason.
    Ignored(&'static str),
    /// Only the default value is accepted. The string gives the reason.
    Refused(&'static str),
    /// The flag is refused on a member's first start, for the given reason. Later starts ignore the
    /// flag, as in etcd.
    RefusedOnFirstStart(&'static str),
}

/// A group of command-line flags that `--help` prints under one heading.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) title: &'static str,
    pub(crate) flags: &'static [Flag],
}

/// All command-line flags, in the groups that `--help` prints.
pub(crate) const GROUPS: &[Group] = &[
    Group {
        title: "Member",
        flags: member::FLAGS,
    },
    Group {
        title: "Clustering",
        flags: clustering::FLAGS,
    },
    Group {
        title: "TLS for clients",
        flags: security::CLIENT_TLS,
    },
    Group {
        title: "TLS between members",
        flags: security::PEER_TLS,
    },
    Group {
        title: "TLS for both",
        flags: security::TLS,
    },
    Group {
        title: "Authentication",
        flags: security::AUTHENTICATION,
    },
    Group {
        title: "Monitoring",
        flags: operations::MONITORING,
    },
    Group {
        title: "Logging",
        flags: operations::LOGGING,
    },
    Group {
        title: "Corruption checks",
        flags: operations::CORRUPTION_CHECKS,
    },
    Group {
        title: "Others",
        flags: operations::OTHERS,
    },
];

const fn supported(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    doc: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        effect: Effect::Supported,
        doc,
    }
}

const fn ignored(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag {
        name,
        kind,
        default,
        effect: Effect::Ignored(why),
        doc: why,
    }
}

const fn refused_on_first_start(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    why: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        effect: Effect::RefusedOnFirstStart(why),
        doc: why,
    }
}

const fn refused(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag {
        name,
        kind,
        default,
        effect: Effect::Refused(why),
        doc: why,
    }
}

/// Returns all command-line flags, in the order in which `--help` groups them.
pub(crate) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

/// Alternative flag names: older names of etcd's flags, and names that are used only in etcd's
/// configuration file.
const ALIASES: [(&str, &str); 2] = [
    ("log-output", "log-outputs"),
    (
        "experimental-snapshot-catch-up-entries",
        "snapshot-catchup-entries",
    ),
];

/// Finds a flag by its name, with or without the prefix `experimental-`.
///
/// etcd has removed that prefix from most flags.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    let find_exact = |name: &str| all().find(|flag| flag.name == name);
    let name = ALIASES
        .iter()
        .find(|(alias, _)| *alias == name)
        .map_or(name, |(_, name)| name);
    find_exact(name)
        .or_else(|| find_exact(name.strip_prefix("experimental-")?))
        .or_else(|| find_exact(&format!("experimental-{name}")))
}

/// The flag with the most similar name, for a "did you mean" hint.
pub(crate) fn nearest(name: &str) -> Option<&'static Flag> {
    let (edit_count, flag) = all()
        .map(|flag| (distance(flag.name, name), flag))
        .min_by_key(|(distance, _)| *distance)?;
    let max_edits = 1 + name.len() / 4;
    (edit_count <= max_edits).then_some(flag)
}

/// Returns the Levenshtein distance between two strings, keeping only one row of the matrix.
fn distance(source: &str, target: &str) -> usize {
    let mut row: Vec<usize> = (0..=target.len()).collect();
    for (row_index, source_byte) in source.bytes().enumerate() {
        let mut diagonal = row_index;
        row[0] = row_index + 1;
        for (column, target_byte) in target.bytes().enumerate() {
            let substitution = diagonal + usize::from(source_byte != target_byte);
            let insertion = row[column] + 1;
            let deletion = row[column + 1] + 1;

            diagonal = row[column + 1];
            row[column + 1] = substitution.min(insertion).min(deletion);
        }
    }
    row[target.len()]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn flags_are_unique_and_have_valid_defaults() {
        let mut names = BTreeSet::new();
        for flag in all() {
            let name = flag.name.strip_prefix("experimental-").unwrap_or(flag.name);
            assert!(names.insert(name), "{name} exists twice");
            assert!(
                !flag.doc.is_empty() && !flag.doc.ends_with('.'),
                "{}",
                flag.name
            );
            assert!(
                flag.default.is_empty() || values::check(flag, flag.default).is_ok(),
                "{}",
                flag.name
            );
        }
    }

    /// All flags of etcd 3.4.0 to 3.6.14, from its sources, including those that it has ignored since version
    /// 2.
    const ETCD_FLAGS: &str = "
        advertise-client-urls auth-token auth-token-ttl auto-compaction-mode auto-compaction-retention auto-tls
        backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bcrypt-cost
        bootstrap-defrag-threshold-megabytes cert-file cipher-suites client-cert-allowed-hostname
        client-cert-auth client-cert-file client-crl-file client-key-file cluster-active-size
        cluster-remove-delay cluster-sync-interval compact-hash-check-time compaction-batch-limit
        compaction-sleep-interval config config-file corrupt-check-time cors data-dir debug discovery
        discovery-cacert discovery-cert discovery-dial-timeout discovery-endpoints discovery-fallback
        discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time
        discovery-keepalive-timeout discovery-key discovery-password discovery-proxy discovery-request-timeout
        discovery-srv discovery-srv-name discovery-token discovery-user distributed-tracing-address
        distributed-tracing-instance-id distributed-tracing-sampling-rate distributed-tracing-service-name
        downgrade-check-time election-timeout enable-distributed-tracing enable-grpc-gateway enable-log-rotation
        enable-pprof enable-v2 experimental-backend-bbolt-freelist-type
        experimental-bootstrap-defrag-threshold-megabytes experimental-compact-hash-check-enabled
        experimental-compact-hash-check-time experimental-compaction-batch-limit
        experimental-compaction-sleep-interval experimental-corrupt-check-time
        experimental-distributed-tracing-address experimental-distributed-tracing-instance-id
        experimental-distributed-tracing-sampling-rate experimental-distributed-tracing-service-name
        experimental-downgrade-check-time experimental-enable-distributed-tracing
        experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
        experimental-enable-v2v3 experimental-initial-corrupt-check experimental-memory-mlock
        experimental-peer-skip-client-san-verification experimental-snapshot-catchup-entries
        experimental-stop-grpc-service-on-defrag experimental-txn-mode-write-with-shared-buffer
        experimental-warning-apply-duration experimental-warning-unary-request-duration
        experimental-watch-progress-notify-interval feature-gates force force-new-cluster
        grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout heartbeat-interval host-whitelist
        initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token
        initial-election-tick-advance key-file listen-client-http-urls listen-client-urls listen-metrics-urls
        listen-peer-urls log-format log-level log-output log-outputs log-package-levels log-rotation-config-json
        logger max-concurrent-streams max-learners max-request-bytes max-result-buffer max-retry-attempts
        max-snapshots max-txn-ops max-wals memory-mlock metrics name next-cluster-version-compatible
        peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file peer-client-cert-auth
        peer-client-cert-file peer-client-key-file peer-crl-file peer-election-timeout peer-heartbeat-interval
        peer-key-file peer-skip-client-san-verification peer-trusted-ca-file pre-vote proxy proxy-dial-timeout
        proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout quota-backend-bytes
        raft-read-timeout raft-write-timeout retry-interval self-signed-cert-validity snapshot
        snapshot-catchup-entries snapshot-count socket-reuse-address socket-reuse-port strict-reconfig-check
        test.coverprofile test.outputdir tls-max-version tls-min-version trusted-ca-file unsafe-no-fsync v
        v2-deprecation version vv wal-dir warning-apply-duration warning-unary-request-duration
        watch-progress-notify-interval
        ";

    #[test]
    fn every_flag_of_etcd_is_known_and_takes_its_default() {
        for name in ETCD_FLAGS.split_whitespace() {
            assert!(find(name).is_some(), "--{name}");
            let plain = name.strip_prefix("experimental-").unwrap_or(name);
            assert_eq!(
                find(plain).map(|flag| flag.name),
                find(name).map(|flag| flag.name),
                "--{name}"
            );
        }
    }

    #[test]
    fn misspelled_flag_finds_the_nearest_one() {
        assert_eq!(
            nearest("listen-client-url").map(|flag| flag.name),
            Some("listen-client-urls")
        );
        assert_eq!(nearest("datadir").map(|flag| flag.name), Some("data-dir"));
        assert!(nearest("bogus").is_none());
        assert_eq!(
            find("experimental-watch-progress-notify-interval")
                .unwrap()
                .name,
            "watch-progress-notify-interval"
        );
    }
}
