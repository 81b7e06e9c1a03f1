//! Defines the command-line flags for metrics, logging, corruption checks and etcd's internals.

use super::Kind::{Anything, Choice, Duration, Integer, Number, Switch, Text};
use super::{Flag, ignored, refused, supported};

const LEVELS: super::Kind = Choice(&["debug", "info", "warn", "error", "dpanic", "panic", "fatal"]);
const NO_BBOLT: &str = "data is in memory and in the log, not in a bbolt file";
const NO_PROXY: &str = "the v2 proxy is not supported";
const NO_TRACING: &str = "distributed tracing is not supported";
const FIXED_STEPS: &str = "compaction always runs in small steps";
const FULL_TTL: &str = "a new leader gives leases their full time to live";
const IGNORED_BY_ETCD: &str = "etcd has also ignored it since version 2";

pub(super) const MONITORING: &[Flag] = &[
    supported(
        "listen-metrics-urls",
        Text,
        "",
        "More URLs that serve only /metrics and /health",
    ),
    supported(
        "metrics",
        Choice(&["basic", "extensive"]),
        "basic",
        "Amount of metrics; extensive adds latency histograms",
    ),
    ignored(
        "enable-pprof",
        Switch,
        "false",
        "profiling is not supported: use perf",
    ),
    supported(
        "warning-apply-duration",
        Duration,
        "100ms",
        "Log requests that take this long to apply",
    ),
    supported(
        "warning-unary-request-duration",
        Duration,
        "300ms",
        "Log single requests that take this long",
    ),
];

pub(super) const LOGGING: &[Flag] = &[
    supported("log-level", LEVELS, "info", "Minimum level of messages"),
    supported("debug", Switch, "false", "Same as --log-level=debug"),
    supported(
        "log-format",
        Choice(&["json", "console"]),
        "json",
        "Format of messages",
    ),
    supported(
        "log-outputs",
        Text,
        "default",
        "stderr, stdout or files, separated by commas (default stderr)",
    ),
    ignored(
        "logger",
        Text,
        "zap",
        "there is only one logger, with the format of zap",
    ),
    ignored("log-package-levels", Text, "", "use --log-level"),
    ignored(
        "disable-log-sampling",
        Switch,
        "false",
        "messages are never sampled",
    ),
    supported(
        "enable-log-rotation",
        Switch,
        "false",
        "Replace log files when they are full",
    ),
    supported(
        "log-rotation-config-json",
        Text,
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        "maxsize is the size of a log file in MB, maxbackups the number of old ones to keep (0: all), compress uses gzip; maxage has to be 0",
    ),
];

pub(super) const CORRUPTION_CHECKS: &[Flag] = &[
    supported(
        "experimental-initial-corrupt-check",
        Switch,
        "false",
        "Refuse to start with data that differs from that of the other members",
    ),
    supported(
        "corrupt-check-time",
        Duration,
        "0s",
        "Interval of comparing the current data of all members; 0 disables it",
    ),
    supported(
        "experimental-compact-hash-check-enabled",
        Switch,
        "false",
        "Compare the compacted history of all members at the interval of --compact-hash-check-time",
    ),
    supported(
        "compact-hash-check-time",
        Duration,
        "1m",
        "Interval for --experimental-compact-hash-check-enabled",
    ),
];

pub(super) const OTHERS: &[Flag] = &[
    refused("proxy", Choice(&["off", "readonly", "on"]), "off", NO_PROXY),
    ignored(
        "grpc-keepalive-min-time",
        Duration,
        "5s",
        "clients may send pings at any interval",
    ),
    ignored("backend-bbolt-freelist-type", Text, "map", NO_BBOLT),
    ignored("backend-batch-interval", Duration, "", NO_BBOLT),
    ignored("backend-batch-limit", Integer, "0", NO_BBOLT),
    ignored("memory-mlock", Switch, "false", NO_BBOLT),
    ignored(
        "experimental-txn-mode-write-with-shared-buffer",
        Switch,
        "true",
        NO_BBOLT,
    ),
    ignored(
        "bootstrap-defrag-threshold-megabytes",
        Number,
        "0",
        NO_BBOLT,
    ),
    ignored(
        "experimental-stop-grpc-service-on-defrag",
        Switch,
        "false",
        "defragmentation does not block requests",
    ),
    ignored("compaction-batch-limit", Integer, "1000", FIXED_STEPS),
    ignored("compaction-sleep-interval", Duration, "10ms", FIXED_STEPS),
    ignored(
        "experimental-enable-lease-checkpoint",
        Switch,
        "false",
        FULL_TTL,
    ),
    ignored(
        "experimental-enable-lease-checkpoint-persist",
        Switch,
        "false",
        FULL_TTL,
    ),
    ignored(
        "downgrade-check-time",
        Duration,
        "5s",
        "data on disk contains its format version",
    ),
    ignored(
        "next-cluster-version-compatible",
        Switch,
        "false",
        "data on disk contains its format version",
    ),
    ignored(
        "snapshot-catchup-entries",
        Number,
        "5000",
        "a tenth of --snapshot-count is kept for members that lag behind",
    ),
    ignored("enable-distributed-tracing", Switch, "false", NO_TRACING),
    ignored(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        NO_TRACING,
    ),
    ignored("distributed-tracing-service-name", Text, "etcd", NO_TRACING),
    ignored("distributed-tracing-instance-id", Text, "", NO_TRACING),
    ignored(
        "distributed-tracing-sampling-rate",
        Integer,
        "0",
        NO_TRACING,
    ),
    supported(
        "cors",
        Text,
        "*",
        "Origins that may use the HTTP API (CORS), separated by commas; * for all",
    ),
    supported(
        "host-whitelist",
        Text,
        "*",
        "Host names that HTTP requests without TLS may use, separated by commas; * for all",
    ),
    ignored("proxy-failure-wait", Number, "5000", NO_PROXY),
    ignored("proxy-refresh-interval", Number, "30000", NO_PROXY),
    ignored("proxy-dial-timeout", Number, "1000", NO_PROXY),
    ignored("proxy-write-timeout", Number, "5000", NO_PROXY),
    ignored("proxy-read-timeout", Number, "0", NO_PROXY),
    ignored("cluster-active-size", Anything, "", IGNORED_BY_ETCD),
    ignored("cluster-remove-delay", Anything, "", IGNORED_BY_ETCD),
    ignored("cluster-sync-interval", Anything, "", IGNORED_BY_ETCD),
    ignored("config", Anything, "", IGNORED_BY_ETCD),
    ignored("force", Anything, "", IGNORED_BY_ETCD),
    ignored("max-result-buffer", Anything, "", IGNORED_BY_ETCD),
    ignored("max-retry-attempts", Anything, "", IGNORED_BY_ETCD),
    ignored("peer-election-timeout", Anything, "", IGNORED_BY_ETCD),
    ignored("peer-heartbeat-interval", Anything, "", IGNORED_BY_ETCD),
    ignored("retry-interval", Anything, "", IGNORED_BY_ETCD),
    ignored("snapshot", Anything, "", IGNORED_BY_ETCD),
    ignored("test.coverprofile", Anything, "", IGNORED_BY_ETCD),
    ignored("test.outputdir", Anything, "", IGNORED_BY_ETCD),
    ignored("v", Anything, "", IGNORED_BY_ETCD),
    ignored("vv", Anything, "", IGNORED_BY_ETCD),
];
