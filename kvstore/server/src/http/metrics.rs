//! `/metrics`: Prometheus text format, with the metric names of etcd's dashboards and alerts.
//!
//! The `prometheus-client` crate cannot produce these names. It appends `_total` to every counter,
//! and etcd has counters such as `etcd_server_health_success`.

use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use landbridge_kvstore_store::{KeyRange, RangeRequest, Store};
use tonic::Code;

use super::calls::{CallCounters, LATENCY_BOUNDS, MethodCounters};
use super::process::ProcessStats;
use crate::engine::Traffic;
use crate::engine::counters::{Durations, SYNC_BUCKETS};
use crate::etcd_version::{CLUSTER_VERSION, ETCD_VERSION};
use crate::grpc::Service;

/// A buffer that collects metrics in the Prometheus text format.
#[derive(Debug, Default)]
struct Text(String);

impl Text {
    /// Writes the `HELP` and `TYPE` lines of a Prometheus metric.
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        // The result is ignored because writing to a `String` cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes one sample of a metric. `labels` includes the braces, or is empty.
    fn value(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help);
        self.value(name, "", value);
    }

    /// Writes a gauge that is always 1, and carries its information in `labels`.
    fn info(&mut self, name: &str, help: &str, labels: &str) {
        self.family(name, "gauge", help);
        self.value(name, labels, 1);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "counter", help);
        self.value(name, "", value);
    }

    fn durations(&mut self, name: &str, help: &str, durations: &Durations) {
        self.family(name, "histogram", help);
        self.histogram(name, "", durations);
    }

    /// Writes a Prometheus histogram. `label` is a `name="value"` pair without braces, or is empty.
    ///
    /// The buckets may grow while they are read. The cumulative counts are computed here, so that
    /// no bucket is smaller than the previous bucket or larger than the total count.
    fn histogram(&mut self, name: &str, label: &str, durations: &Durations) {
        let comma = if label.is_empty() { "" } else { "," };
        let mut bucket = |bound: &dyn Display, value: u64| {
            self.value(
                &format!("{name}_bucket"),
                &format!("{{{label}{comma}le=\"{bound}\"}}"),
                value,
            );
        };

        let mut cumulative_count = 0;
        for (bound, count) in SYNC_BUCKETS.iter().zip(&durations.buckets) {
            cumulative_count += count.get();
            bucket(bound, cumulative_count);
        }
        let count = durations.count.get().max(cumulative_count);
        bucket(&"+Inf", count);

        let sum = Duration::from_nanos(durations.sum_nanoseconds.get()).as_secs_f64();
        let label = if label.is_empty() {
            String::new()
        } else {
            format!("{{{label}}}")
        };
        self.value(&format!("{name}_sum"), &label, sum);
        self.value(&format!("{name}_count"), &label, count);
    }
}

impl CallCounters {
    /// Returns the current values of all metrics.
    pub(super) fn render(&self, service: &Service) -> String {
        let mut text = Text::default();
        member(&mut text, service);
        proposals(&mut text, service);
        disk(&mut text, service);
        peers(&mut text, service);
        store(&mut text, service);
        operations(&mut text, service);
        watches(&mut text, service);
        self.health_and_traffic(&mut text);
        self.calls(&mut text);
        process(&mut text);
        text.0
    }

    /// Writes the counters of health check results and of gRPC bytes received and sent.
    fn health_and_traffic(&self, text: &mut Text) {
        let help = "The total number of successful health checks";
        text.counter(
            "etcd_server_health_success",
            help,
            self.healthy.load(Relaxed),
        );

        let help = "The total number of failed health checks";
        text.counter(
            "etcd_server_health_failures",
            help,
            self.unhealthy.load(Relaxed),
        );

        let name = "etcd_network_client_grpc_received_bytes_total";
        let help = "The total number of bytes received from grpc clients.";
        text.counter(name, help, self.received_bytes.load(Relaxed));

        let name = "etcd_network_client_grpc_sent_bytes_total";
        let help = "The total number of bytes sent to grpc clients.";
        text.counter(name, help, self.sent_bytes.load(Relaxed));
    }

    /// Writes the per-method gRPC metrics: calls started, calls completed by status code, and
    /// latency.
    fn calls(&self, text: &mut Text) {
        let name = "grpc_server_started_total";
        text.family(
            name,
            "counter",
            "Total number of RPCs started on the server.",
        );
        for method in &self.methods {
            let labels = format!("{{{}}}", method_labels(method));
            text.value(name, &labels, method.started.load(Relaxed));
        }

        let name = "grpc_server_handled_total";
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        text.family(name, "counter", help);
        for method in &self.methods {
            let method_labels = method_labels(method);
            for (code, handled) in method.handled.iter().enumerate() {
                let handled = handled.load(Relaxed);
                // Export all status codes once a method has been called. `rate()` would miss the
                // first failure if its counter appeared only with that failure.
                if handled > 0 || method.started.load(Relaxed) > 0 {
                    let code = code_name(i32::try_from(code).map_or(Code::Unknown, Code::from_i32));
                    let labels = format!("{{grpc_code=\"{code}\",{method_labels}}}");
                    text.value(name, &labels, handled);
                }
            }
        }

        self.latencies(text);
    }

    /// Writes a latency histogram for each gRPC method, if latency measurement is enabled.
    fn latencies(&self, text: &mut Text) {
        let name = "grpc_server_handling_seconds";
        let measured = self
            .methods
            .iter()
            .filter_map(|method| Some((method, method.latency.as_ref()?)));
        for (number, (method, latency)) in measured.enumerate() {
            // The `HELP` and `TYPE` lines are written once, and only if there is a histogram.
            if number == 0 {
                let help = "Histogram of response latency (seconds) of gRPC that had been application-level \
                            handled by the server.";
                text.family(name, "histogram", help);
            }

            let labels = method_labels(method);

            let mut cumulative_count = 0;
            let bounds = LATENCY_BOUNDS
                .iter()
                .map(ToString::to_string)
                .chain(["+Inf".to_owned()]);
            for (bound, bucket) in bounds.zip(&latency.buckets) {
                cumulative_count += bucket.load(Relaxed);
                text.value(
                    &format!("{name}_bucket"),
                    &format!("{{{labels},le=\"{bound}\"}}"),
                    cumulative_count,
                );
            }

            let sum = Duration::from_nanos(latency.sum_nanoseconds.load(Relaxed)).as_secs_f64();
            text.value(&format!("{name}_sum"), &format!("{{{labels}}}"), sum);
            text.value(
                &format!("{name}_count"),
                &format!("{{{labels}}}"),
                cumulative_count,
            );
        }
    }
}

/// Returns the labels that identify a gRPC method, without braces.
fn method_labels(method: &MethodCounters) -> String {
    format!(
        "grpc_method=\"{}\",grpc_service=\"{}\",grpc_type=\"{}\"",
        method.name, method.service, method.kind
    )
}

/// Writes the metrics about this member: its Raft role and progress, ID, version and data size.
fn member(text: &mut Text, service: &Service) {
    let status = service.engine_status();
    let has_leader = u8::from(service.has_leader());
    text.gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        has_leader,
    );

    let help = "Whether or not this member is a leader. 1 if is, 0 otherwise.";
    text.gauge("etcd_server_is_leader", help, u8::from(status.is_leader));

    let help = "Whether or not this member is a learner. 1 if is, 0 otherwise.";
    text.gauge(
        "etcd_server_is_learner",
        help,
        u8::from(service.is_learner()),
    );

    let changes = service.counters().leader_changes.get();
    text.counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        changes,
    );

    let help = "The total number of consensus proposals committed.";
    text.gauge(
        "etcd_server_proposals_committed_total",
        help,
        status.committed_index,
    );

    let help = "The total number of consensus proposals applied.";
    text.gauge(
        "etcd_server_proposals_applied_total",
        help,
        status.applied_index,
    );

    text.info(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        &format!("{{server_id=\"{:x}\"}}", status.member_id),
    );
    text.info(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        &format!("{{server_version=\"{ETCD_VERSION}\"}}"),
    );
    text.info(
        "etcd_cluster_version",
        "Which version is running. 1 for 'cluster_version' label with current cluster version",
        &format!(
            "{{cluster_version=\"{}\"}}",
            CLUSTER_VERSION.trim_end_matches(".0")
        ),
    );

    let help = "Total size of the underlying database physically allocated in bytes.";
    text.gauge("etcd_mvcc_db_total_size_in_bytes", help, status.store_bytes);

    let help = "Total size of the underlying database logically in use in bytes.";
    text.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        help,
        status.store_bytes,
    );

    let help = "Bytes of all files, including space that the log has reserved.";
    text.gauge("landbridge_kvstore_disk_bytes", help, status.disk_bytes);
}

/// Writes the metrics about pending, failed and applied Raft proposals.
fn proposals(text: &mut Text, service: &Service) {
    let counters = service.counters();
    let help = "The current number of pending proposals to commit.";
    text.gauge(
        "etcd_server_proposals_pending",
        help,
        counters.proposals_pending.get(),
    );

    let help = "The total number of failed proposals seen.";
    text.counter(
        "etcd_server_proposals_failed_total",
        help,
        counters.proposals_failed.get(),
    );

    let help = "Requests applied, from all members.";
    text.counter(
        "landbridge_kvstore_requests_applied_total",
        help,
        counters.requests_applied.get(),
    );

    let help = "Batches that these requests were applied in.";
    text.counter(
        "landbridge_kvstore_batches_applied_total",
        help,
        counters.batches_applied.get(),
    );
}

/// Writes the storage metrics: write-ahead log, apply and snapshot latencies, disk space and quota.
fn disk(text: &mut Text, service: &Service) {
    let counters = service.counters();
    let help = "The latency distributions of fsync called by WAL.";
    text.durations(
        "etcd_disk_wal_fsync_duration_seconds",
        help,
        &counters.log_syncs,
    );

    // etcd's backend commit metric times the commit to its database file. This store reports the
    // time to apply a batch in memory instead, because the next request waits for that step too.
    let help = "The latency distributions of commit called by backend.";
    text.durations(
        "etcd_disk_backend_commit_duration_seconds",
        help,
        &counters.applies,
    );

    let help = "Total number of bytes written in WAL.";
    text.gauge(
        "etcd_disk_wal_write_bytes_total",
        help,
        counters.log_bytes.get(),
    );

    let help = "The total latency distributions of save called by snapshot.";
    text.durations(
        "etcd_debugging_snap_save_total_duration_seconds",
        help,
        &counters.snapshots,
    );

    let help = "Failed attempts to write a snapshot, for example because the disk was full.";
    text.counter(
        "landbridge_kvstore_snapshots_failed_total",
        help,
        counters.snapshots_failed.get(),
    );

    let help = "1 while this member accepts no writes for lack of disk space.";
    text.gauge(
        "landbridge_kvstore_disk_full",
        help,
        u8::from(service.is_disk_full()),
    );

    // As in etcd, report -1 if there is no storage quota, so that alerts on quota usage do not
    // fire.
    let quota = service.quota_bytes().map_or(-1, i128::from);
    text.gauge(
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        quota,
    );
}

/// A counter that is exported for each peer, as `etcd_network_peer_<name>_total`.
struct PeerCounter {
    name: &'static str,
    /// The name of the label that holds the peer's member ID.
    label: &'static str,
    help: &'static str,
    count: fn(&Traffic) -> u64,
}

const PEER_COUNTERS: [PeerCounter; 4] = [
    PeerCounter {
        name: "sent_bytes",
        label: "To",
        help: "The total number of bytes sent to peers.",
        count: |traffic| traffic.sent_bytes.get(),
    },
    PeerCounter {
        name: "received_bytes",
        label: "From",
        help: "The total number of bytes received from peers.",
        count: |traffic| traffic.received_bytes.get(),
    },
    PeerCounter {
        name: "sent_failures",
        label: "To",
        help: "The total number of send failures from peers.",
        count: |traffic| traffic.sent_failures.get(),
    },
    PeerCounter {
        name: "received_failures",
        label: "From",
        help: "The total number of receive failures from peers.",
        count: |traffic| traffic.received_failures.get(),
    },
];

/// Writes the peer traffic metrics. As in etcd, a single-member cluster does not have them.
fn peers(text: &mut Text, service: &Service) {
    let traffic = service.traffic();
    if traffic.is_empty() {
        return;
    }

    for PeerCounter {
        name,
        label,
        help,
        count,
    } in PEER_COUNTERS
    {
        let name = format!("etcd_network_peer_{name}_total");
        text.family(&name, "counter", help);
        for (member, traffic) in &traffic {
            text.value(
                &name,
                &format!("{{{label}=\"{member:x}\"}}"),
                count(traffic),
            );
        }
    }

    let name = "etcd_network_peer_round_trip_time_seconds";
    text.family(name, "histogram", "Round-Trip-Time histogram between peers");
    for (member, traffic) in &traffic {
        text.histogram(name, &format!("To=\"{member:x}\""), &traffic.round_trips);
    }
}

/// Writes the operation counters under both the `etcd_mvcc_` and the `etcd_debugging_mvcc_` names.
/// Dashboards still use the names that etcd 3.4 deprecated.
fn operations(text: &mut Text, service: &Service) {
    let operations = &service.counters().operations;
    for (name, counter) in [
        ("put", &operations.puts),
        ("delete", &operations.deletes),
        ("range", &operations.ranges),
        ("txn", &operations.txns),
    ] {
        let help = format!("Total number of {name}s seen by this member.");
        let value = counter.get();
        text.counter(&format!("etcd_mvcc_{name}_total"), &help, value);
        text.counter(&format!("etcd_debugging_mvcc_{name}_total"), &help, value);
    }
}

/// The store's gauges, read at a single revision.
struct StoreStats {
    keys: i64,
    revision: i64,
    compacted_revision: i64,
    leases: usize,
}

/// Writes the store's current and compacted revisions, and its numbers of keys and leases.
fn store(text: &mut Text, service: &Service) {
    let count_all_keys = RangeRequest {
        count_only: true,
        ..RangeRequest::new(KeyRange::From(bytes::Bytes::from_static(b"\0")))
    };
    let StoreStats {
        keys,
        revision,
        compacted_revision,
        leases,
    } = service.read_store(|store: &Store| StoreStats {
        keys: store
            .range(&count_all_keys)
            .map_or(0, |response| response.count),
        revision: store.revision(),
        compacted_revision: store.compacted_revision(),
        leases: store.leases().count(),
    });

    text.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        revision,
    );

    let help = "The revision of the last compaction in store.";
    text.gauge(
        "etcd_debugging_mvcc_compact_revision",
        help,
        compacted_revision,
    );
    text.gauge(
        "etcd_debugging_mvcc_keys_total",
        "Total number of keys.",
        keys,
    );
    text.gauge("landbridge_kvstore_leases", "Leases in the store.", leases);
}

/// Writes the metrics about watch streams, watches and watch events.
fn watches(text: &mut Text, service: &Service) {
    let watches = service.watch_hub().counters();
    text.gauge(
        "etcd_debugging_mvcc_watch_stream_total",
        "Total number of watch streams.",
        watches.streams(),
    );
    text.gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Total number of watchers.",
        watches.watchers(),
    );

    let help = "Total number of unsynced slow watchers.";
    text.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        help,
        watches.slow_watchers(),
    );

    let help = "Total number of pending events to be sent.";
    text.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        help,
        watches.pending_events(),
    );

    let help = "Total number of events sent by this member.";
    text.counter("etcd_debugging_mvcc_events_total", help, watches.events());

    let help = "Wake-ups of watch streams because of a change that may match.";
    text.counter(
        "landbridge_kvstore_watch_wakes_total",
        help,
        watches.wakes(),
    );
}

/// Writes the process metrics: CPU time, memory, start time and file descriptors.
fn process(text: &mut Text) {
    let process = ProcessStats::read();
    let help = "Total user and system CPU time spent in seconds.";
    text.counter("process_cpu_seconds_total", help, process.cpu.as_secs_f64());
    text.gauge(
        "process_open_fds",
        "Number of open file descriptors.",
        process.open_files,
    );
    text.gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        process.resident_bytes,
    );
    text.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        process.virtual_bytes,
    );

    let help = "Start time of the process since unix epoch in seconds.";
    text.gauge("process_start_time_seconds", help, process.start_seconds);

    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile)
        .current
        .unwrap_or(u64::MAX);
    text.gauge(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        limit,
    );
    text.gauge(
        "os_fd_used",
        "The number of used file descriptors.",
        process.open_files,
    );
    text.gauge("os_fd_limit", "The file descriptor limit.", limit);
}

/// Returns the name of a gRPC status code as gRPC for Go spells it, for the `grpc_code` label.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
