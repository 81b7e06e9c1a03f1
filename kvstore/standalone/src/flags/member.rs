//! Defines the command-line flags that configure a single member of the store.

use super::Kind::{Duration, Integer, Number, Switch, Text};
use super::{Flag, ignored, supported};

pub(super) const FLAGS: &[Flag] = &[
    supported(
        "name",
        Text,
        "default",
        "Name of this member (default \"default\")",
    ),
    supported("data-dir", Text, "", "Data directory (default <name>.etcd)"),
    supported(
        "wal-dir",
        Text,
        "",
        "Directory of the write-ahead log, for example on a separate disk (default <data-dir>/wal)",
    ),
    supported(
        "listen-client-urls",
        Text,
        "http://localhost:2379",
        "URLs to listen on for clients",
    ),
    supported(
        "listen-client-http-urls",
        Text,
        "",
        "More URLs to listen on for clients; every client URL serves both gRPC and HTTP",
    ),
    supported(
        "listen-peer-urls",
        Text,
        "http://localhost:2380",
        "URLs to listen on for other members",
    ),
    supported(
        "snapshot-count",
        Number,
        "10000",
        "Number of log entries between two snapshots",
    ),
    supported(
        "heartbeat-interval",
        Number,
        "100",
        "Interval of the leader's heartbeats in milliseconds",
    ),
    supported(
        "election-timeout",
        Number,
        "1000",
        "Milliseconds without a heartbeat before an election; 5 times --heartbeat-interval or more, at most 50000",
    ),
    supported(
        "quota-backend-bytes",
        Integer,
        "0",
        "Refuse writes when keys and history exceed this size; 0 means 2 GiB, a negative value no limit",
    ),
    supported(
        "max-txn-ops",
        Number,
        "128",
        "Maximum number of operations in a transaction",
    ),
    supported(
        "max-request-bytes",
        Number,
        "1572864",
        "Maximum size of a client request in bytes",
    ),
    supported(
        "max-concurrent-streams",
        Number,
        "4294967295",
        "Maximum number of concurrent streams on a client connection (default 16384)",
    ),
    supported(
        "grpc-keepalive-interval",
        Duration,
        "2h",
        "Interval of the pings that check idle client connections; 0 disables them",
    ),
    supported(
        "grpc-keepalive-timeout",
        Duration,
        "20s",
        "Close a connection without a reply to a ping after this time",
    ),
    supported(
        "watch-progress-notify-interval",
        Duration,
        "10m",
        "Interval of progress notifications for watches without events",
    ),
    supported(
        "feature-gates",
        Text,
        "",
        "Features to enable, as NAME=true,… (all are off by default): SetMemberLocalAddr, InitialCorruptCheck, CompactHashCheck",
    ),
    supported(
        "config-file",
        Text,
        "",
        "YAML file with the same settings; all other flags and environment variables are ignored",
    ),
    supported("version", Switch, "false", "Print the version"),
    supported("help", Switch, "false", "Print this help"),
    ignored(
        "unsafe-no-fsync",
        Switch,
        "false",
        "every acknowledged write is synced to disk",
    ),
    ignored(
        "initial-election-tick-advance",
        Switch,
        "true",
        "a single member becomes the leader immediately, and others wait for an election",
    ),
    ignored(
        "max-snapshots",
        Number,
        "5",
        "snapshots are deleted as soon as they are not needed",
    ),
    ignored(
        "max-wals",
        Number,
        "5",
        "log files are kept as long as they are needed, and then reused",
    ),
    ignored(
        "socket-reuse-address",
        Switch,
        "false",
        "SO_REUSEADDR is always set",
    ),
    ignored(
        "socket-reuse-port",
        Switch,
        "false",
        "only one store can listen on a port",
    ),
    ignored(
        "raft-read-timeout",
        Duration,
        "5s",
        "peer connections have fixed timeouts",
    ),
    ignored(
        "raft-write-timeout",
        Duration,
        "5s",
        "peer connections have fixed timeouts",
    ),
    ignored(
        "enable-grpc-gateway",
        Switch,
        "true",
        "JSON over HTTP is always served",
    ),
];
